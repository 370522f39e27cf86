use std::fmt::Write as _;

use serde_json::json;

use super::*;

#[test]
fn scalars_are_parsed_like_kubectl() {
    let text = "mode: 0644\nport: 80\non: yes\nquoted: \"yes\"\nratio: 0.5\nnothing: null\nempty:\ntext: 1.2.3\nmulti: |\n  a\n  b\nhex: 0x1F\n";
    assert_eq!(
        parse(text.as_bytes()).unwrap(),
        json!({"mode": 420, "port": 80, "true": true, "quoted": "yes", "ratio": 0.5, "nothing": null, "empty": null, "text": "1.2.3", "multi": "a\nb\n", "hex": 31})
    );
}

#[test]
fn a_manifest_has_several_documents_and_empty_ones_do_not_count() {
    let text = "# a comment\n---\nkind: A\n---\n\n---\n# nothing\n---\nkind: B\n";
    assert_eq!(
        parse_documents(text.as_bytes()).unwrap(),
        [json!({"kind": "A"}), json!({"kind": "B"})]
    );
    assert_eq!(parse_documents(b"").unwrap(), [] as [Value; 0]);
    assert_eq!(
        parse_documents(b"{\"kind\":\"A\"}").unwrap(),
        [json!({"kind": "A"})]
    );
}

#[test]
fn the_first_document_is_read_without_the_later_ones() {
    let first = parse_first_document(b"# a comment\n---\nkind: A\n---\nkind: [B\n");
    assert_eq!(first, Ok(json!({"kind": "A"})));
    assert_eq!(parse_first_document(b"---\n"), Ok(Value::Null));
}

#[test]
fn anchors_and_merge_keys_are_resolved() {
    let text = "base: &base\n  a: 1\nmore:\n  <<: *base\n  b: 2\n";
    assert_eq!(
        parse(text.as_bytes()).unwrap(),
        json!({"base": {"a": 1}, "more": {"a": 1, "b": 2}})
    );
}

#[test]
fn an_error_is_one_line_with_its_position() {
    for text in [
        "kind: Pod\nspec:\n  - a\n b: 1\n",
        "a: [1, 2\n",
        "a: 1\na: 2\n",
        "a: \"x\n",
        "a: *nowhere\n",
    ] {
        let error = parse(text.as_bytes()).unwrap_err();
        let shown = error.to_string();
        assert!(
            error.line >= 1 && !shown.contains('\n') && shown.starts_with("yaml: line "),
            "{shown}"
        );
        assert!(
            !error.problem.to_string().is_empty()
                && !error.problem.to_string().contains(" at line "),
            "{shown}"
        );
    }
    let error = parse_documents(b"kind: A\n---\nkind: [B\n").unwrap_err();
    assert_eq!(error.line, 3, "{error}");
    let error = parse(b"a: 1\na: 2\n").unwrap_err();
    assert_eq!(
        error.to_string(),
        "yaml: line 2, column 1: duplicate mapping key: a"
    );
    assert!(parse(b"\xff").is_err());
}

#[test]
fn an_alias_bomb_is_refused() {
    let mut text = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
    for level in 1..12 {
        let item = format!("*a{}", level - 1);
        let items = [item.as_str(); 10].join(", ");
        writeln!(text, "a{level}: &a{level} [{items}]").expect("writing to memory cannot fail");
    }
    assert!(parse(text.as_bytes()).is_err());
}

#[test]
fn nesting_is_limited_with_and_without_aliases() {
    let nested =
        |levels: usize, inner: &str| format!("{}{inner}{}", "[".repeat(levels), "]".repeat(levels));
    assert!(parse(nested(100, "x").as_bytes()).is_ok());
    for text in [
        nested(101, "x"),
        format!("- &a {}\n- {}", nested(60, "x"), nested(60, "*a")),
    ] {
        assert_eq!(
            parse(text.as_bytes()).unwrap_err().problem.to_string(),
            "the document has more than 100 levels"
        );
    }
    assert_eq!(
        parse(b"&a [*a]").unwrap_err().problem.to_string(),
        "an anchor contains itself"
    );
}

#[test]
fn sizes_and_counts_are_limited() {
    let refusal = |text: String| documents(text.as_bytes()).unwrap_err().problem.to_string();
    assert_eq!(
        refusal("---\n".repeat(DOCUMENTS_MAX + 1)),
        "the text has more than 20000 documents"
    );
    assert_eq!(
        refusal("{}".repeat(DOCUMENTS_MAX + 1)),
        "the text has more than 20000 documents"
    );
    assert!(
        refusal(format!("{{\"a\": [{}1]}}", "1,".repeat(500_000)))
            .contains("500000 keys and values")
    );
    assert!(
        refusal(format!(
            "- &a {}\n{}",
            "x".repeat(1 << 16),
            "- *a\n".repeat(300)
        ))
        .contains("bytes of keys")
    );
    assert!(refusal(format!("[{}]", "-,".repeat(2_000))).contains("'-'"));
}

#[test]
fn long_comments_many_aliases_many_documents_and_a_lone_dash_are_accepted() {
    let commented = format!("containers:\n{}- name: b\n", "# - name: a\n".repeat(200));
    assert_eq!(
        parse(commented.as_bytes()).unwrap(),
        json!({"containers": [{"name": "b"}]})
    );
    assert_eq!(
        parse(format!("- &a x\n{}", "- *a\n".repeat(500)).as_bytes()).unwrap(),
        json!(vec!["x"; 501])
    );
    assert_eq!(
        parse_documents("---\na: [cat, -]\n".repeat(2_000).as_bytes())
            .unwrap()
            .len(),
        2_000
    );
    assert_eq!(
        parse(b"[a:, ?a]").unwrap(),
        json!([{"a": null}, "?a"]),
        "docs/reference/apply.md lists this difference"
    );
    assert_eq!(
        parse("é: [cat, -, {a: -}]".as_bytes()).unwrap(),
        json!({"é": ["cat", "-", {"a": "-"}]})
    );
}

#[test]
fn a_sequence_of_json_objects_and_utf_16_are_manifests() {
    let both = [json!({"a": "\u{1f980}"}), json!({"b": 2})];
    assert_eq!(
        parse_documents(b"{\"a\": \"\\ud83e\\udd80\"}\n{\n\t\"b\": 2}\n").unwrap(),
        both
    );
    let wide: Vec<u8> = "\u{feff}a: \u{1f980}\r\n---\r\nb: 2"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    assert_eq!(parse_documents(&wide).unwrap(), both);
    assert_eq!(parse(b"%YAML 1.1\n---\nb: 2\n...\n---\n").unwrap(), both[1]);
}

#[test]
fn errors_and_duplicate_keys_have_positions() {
    let error = documents(b"# head\n---\na: 1\n---\n---\nb:\n  c: *d\n").unwrap_err();
    assert_eq!((error.document, error.line, error.column), (2, 7, 6));
    let read = documents(b"a: 1\n---\nb: 1\nb: 2\n").unwrap();
    assert_eq!(read[1].value, json!({"b": 2}));
    assert_eq!(
        read[1].duplicates,
        [("b".into(), Position { line: 4, column: 1 })]
    );
    assert_eq!(
        parse(b"a: 1\n---\nb: 1\n").unwrap_err().problem,
        YamlProblem::SeveralDocuments
    );
}

#[test]
fn a_path_of_the_api_server_leads_to_its_field() {
    let text = "a: 1\n---\nspec:\n  ports:\n  - port: 1\n  - {port: 2, name: x}\ndata:\n  a: 1\n  a.txt: 2\n";
    let outline = documents(text.as_bytes()).unwrap()[1].source.outline();
    for (path, line, column) in [
        ("spec.ports[1].name", 6, 15),
        (
            ".spec.ports[port=2,protocol=\"TCP\"].name: expected string",
            6,
            15,
        ),
        ("spec.ports[0].absent", 5, 5),
        ("data[a.txt]", 9, 3),
        (".data.a.txt", 9, 3),
        ("absent", 3, 1),
    ] {
        assert_eq!(
            outline.find(path).position,
            Position { line, column },
            "{path}"
        );
    }
}

#[test]
fn values_round_trip() {
    for value in [
        json!({"a": "yes", "b": "0644", "c": "1e3", "d": "null", "e": "", "f": " x ", "g": "a: b", "h": "#c", "i": "- x", "j": "multi\nline\n", "k": "0x1f", "l": "~"}),
        json!({"list": [], "map": {}, "nested": [[1], {"a": [null, true]}], "n": -1, "f": 1.5}),
        json!({"time": "2026-11-22T10:31:34Z", "quantity": "1", "é": "\u{1f980}", "tab": "\t", "trailing": "x\n\n", "lead": "\n x"}),
        json!({"y": "n", "on": "off", "dash": "-", "colon": "a:", "percent": "25%", "star": "*", "brace": "{a}", "oct": "0o14"}),
    ] {
        let text = to_string(&value);
        assert_eq!(parse(text.as_bytes()).as_ref(), Ok(&value), "{text}");
    }
}

proptest::proptest! {
    #[test]
    fn arbitrary_strings_round_trip(key in ".{0,12}", text in ".{0,40}") {
        let value = json!({key: {"a": text}});
        let written = to_string(&value);
        proptest::prop_assert_eq!(parse(written.as_bytes()), Ok(value), "{}", written);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..200)) {
        let _ = parse_documents(&bytes);
    }
}

#[test]
fn files_that_were_joined_are_read_as_kubectl_reads_them() {
    for text in [
        "\u{feff}a: 1\r\n---\n\u{feff}b: 2\r\n".as_bytes(),
        "\u{feff}{\"a\": 1}\r\n\u{feff}{\"b\": 2}\r\n".as_bytes(),
        b"a: 1\n---# second\nb: 2",
        "a: 1\n---\u{a0}\nb: 2".as_bytes(),
        b"a: 1\n---\n# Caf\xe9\nb: 2",
    ] {
        let expected = [json!({"a": 1}), json!({"b": 2})];
        assert_eq!(parse_documents(text).unwrap(), expected, "{text:?}");
    }
}

#[test]
fn a_value_in_another_encoding_is_refused_with_its_line() {
    let error = parse_documents(b"a: 1\n---\n# Caf\xe9\nb: Caf\xe9\n").unwrap_err();
    assert_eq!(
        error.to_string(),
        "yaml: line 4, column 7: the text is not valid UTF-8"
    );
}

#[test]
fn only_a_manifest_gets_a_line_break_after_its_last_block_scalar() {
    for (text, value) in [
        ("a: |\n  é\n  b", "é\nb"),
        ("a: >+\n  b", "b"),
        ("a: |\n  b\n", "b\n"),
        ("a: |\n  b\n  ", "b\n"),
        ("a: |\n  b\n# c", "b\n"),
        ("a: |\n  b\nc: d", "b\n"),
    ] {
        assert_eq!(parse(text.as_bytes()).unwrap()["a"], value, "{text:?}");
    }
    assert_eq!(parse_documents(b"a: |\n  b").unwrap()[0]["a"], "b\n");
}
