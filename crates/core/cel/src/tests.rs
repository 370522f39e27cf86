use serde_json::json;

use super::*;

fn env(schema: &Value) -> Env {
    let of = Type::of_schema(schema, false).unwrap_or(Type::DYN);
    Env::new()
        .variable("self", of.clone())
        .variable("oldSelf", of.optional())
}

fn run(schema: &Value, value: &Value, source: &str) -> Result<Value, String> {
    let program = env(schema)
        .compile(source)
        .map_err(|error| error.to_string())?;
    program
        .eval(&[Input::Json(value), Input::Absent], &mut { BUDGET })
        .map_err(|error| error.to_string())
}

/// Checks one case per line: either an expression that is true, or an expression followed by ` ~> `
/// and part of its error.
#[track_caller]
fn check_with(schema: &Value, value: &Value, lines: &str) {
    let mut wrong = Vec::new();
    for line in lines.trim().lines().map(str::trim) {
        let (source, error) = line.split_once(" ~> ").unwrap_or((line, ""));
        match run(schema, value, source) {
            Ok(Value::Bool(true)) if error.is_empty() => {}
            Err(found) if !error.is_empty() && found.contains(error) => {}
            other => wrong.push(format!("{line:.200} gave {other:?}")),
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[track_caller]
fn check(lines: &str) {
    check_with(&Value::Null, &json!({"n": 2, "none": null}), lines);
}

const LANGUAGE: &str = r#"
    1 + 2 * 3 - 7 % 4 == 4 && 0x10u / 4u == 4u && -.5e1 == -5.0 && -9223372036854775808 < 0
    'a\x41\101\u00e9' == "aAAé" && r'\n'.size() == 2 && '''a'b''' == "a'b" && size(b'é\xff') == 3 // a comment
    1 < 1.5 && 2u > 1 && self.n == 2.0 && self.none == null && type(self.n) == int
    (self.gone || true) && !(self.gone && false) && (true ? 1 : 1 / 0) == 1
    self.gone || false ~> no such key: gone
    9223372036854775807 + 1 ~> integer overflow
    self.n + 'a' ~> no such overload
    [1][1] ~> index out of bounds: 1
    2 in [1, 2] && !(3 in [self.n]) && 'n' in self && has(self.n) && !has(self.m)
    [1, 2].all(x, [0].exists(y, y < x)) && [1, 2].exists_one(x, x > 1) && ![0, 1].all(x, 1 / x > 5)
    [1, 2, 3].map(x, x > 1, x * 2) == [4, 6] && {'b': 1, 'a': 2}.filter(k, true) == ['a', 'b']
    [5, 6].transformList(i, v, i + v) == [5, 7] && {'a': 1}.transformMap(k, v, v + 1) == {'a': 2}
    {'a': 1}.transformMapEntry(k, v, {v: k}) == {1: 'a'}
    self.?gone.deeper.orValue(7) == 7 && [?self.?gone, ?self.?n] == [2] && [1][?0].optMap(x, x + 1).value() == 2
    int('12') == 12 && string(1e21) == '1e+21' && string(duration('1m0.5s')) == '60.5s'
    string(timestamp('2024-02-28T23:00:00+01:00') + duration('2h')) == '2024-02-29T01:00:00+01:00'
    timestamp('2024-07-01T12:00:00Z').getHours('Europe/Berlin') == 14 && timestamp(0).getDayOfWeek('-01:00') == 3
"#;

const LIBRARIES: &str = r"
    'héllo'.substring(1, 3) == 'él' && 'héllo'.lastIndexOf('l') == 3 && ' A '.trim().lowerAscii() == 'a'
    [-1, 1, 3].all(i, 'a'.indexOf('', i) == i && 'a'.lastIndexOf('', i) == i) && 'a'.indexOf('a', 3) == -1
    'a,b,c'.split(',', 2) == ['a', 'b,c'] && 'abc'.split('', 2).join('-') == 'a-bc' && 'aaa'.replace('a', 'b', 2) == 'bba'
    '%s: %d, %.1f%%'.format([[1], -2, 1234.56]) == '[1]: -2, 1,234.6%'
    'a1b22'.findAll('\\d+') == ['1', '22'] && 'ab'.find('b' + '+') == 'b' && !'ab'.matches('^b')
    [3, 1, 3].distinct().sort() == [1, 3] && ['bb', 'c'].sortBy(s, size(s)) == ['c', 'bb'] && ![2, 1].isSorted()
    [[1], [2, 3]].flatten().reverse().slice(0, 2) == [3, 2] && lists.range(4).sum() == 6 && [2, 5].max() == 5
    [1.5].filter(x, false).sum() + 1.0 == 1.0
    sets.contains([1, 2], [2]) && !sets.equivalent([1, 2], [2]) && !sets.intersects([1], [2])
    url('https://[::1]:443/a b?k=1&k=%32').getQuery() == {'k': ['1', '2']} && isURL('/path') && !isURL('a.example')
    url('https://[::1]:443').getHostname() == '::1' && url('http://a:80/').getPort() == '80' && url('/a b').getEscapedPath() == '/a%20b'
    quantity('1Gi').isGreaterThan(quantity('1G')) && quantity('1k').sub(1).asInteger() == 999 && !quantity('1m').isInteger()
    sign(quantity('-1m')) == -1
    semver('1.0.0-rc.2').isLessThan(semver('1.0.0-rc.10')) && semver('v01.2', true) == semver('1.2.0+b') && !isSemver('1.2')
    cidr('10.1.2.3/8').masked() == cidr('10.0.0.0/8') && cidr('::/0').containsIP('1::') && !cidr('::/0').containsIP('1.1.1.1')
    ip('fe80::1').isLinkLocalUnicast() && !ip.isCanonical('FE80::1') && !isIP('::ffff:1.2.3.4') && !isIP('01.2.3.4')
    format.dns1123Label().validate('a.b').value() == ['must not contain dots'] && !format.named('none').hasValue()
";

#[test]
fn operators_macros_and_conversions_follow_the_language_definition() {
    check(LANGUAGE);
}

#[test]
fn the_kubernetes_libraries_are_available() {
    check(LIBRARIES);
}

#[test]
fn error_messages_match_kubernetes() {
    let error = Env::admission()
        .compile("true &&\n request.nope")
        .unwrap_err()
        .to_string();
    assert_eq!(
        error,
        "compilation failed: ERROR: <input>:2:9: undefined field 'nope'\n |  request.nope\n | ........^"
    );
    check(
        r"
        a b ~> 1:3: Syntax error: extraneous input 'b' expecting <EOF>
        self = 1 ~> token recognition error at: '= '
        1 == 'a' ~> 1:3: found no matching overload for '_==_' applied to '(int, string)'
        [1].all(x, x) ~> expected type 'bool' but found 'int'
        ['a', self.n] ~> expected type 'string' but found 'dyn'
        Object{} ~> undeclared reference to 'Object'
        quantity('1').sign() == 1 ~> found no matching overload for 'sign'
        ''.matches('(') ~> invalid matches argument
        '%d %d'.format([1]) ~> 1:15: index 1 out of range
        int('x') ~> program instantiation failed: type conversion error from 'string' to 'int'
        ",
    );
}

#[test]
fn a_schema_gives_names_formats_and_the_equality_of_lists() {
    let text = json!({"type": "string"});
    let int = json!({"type": "integer"});
    let keyed = json!({
        "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
        "items": {"type": "object", "properties": {"k": int, "v": int}},
    });
    let schema = json!({"type": "object", "properties": {
        "x-y": text, "namespace": text, "none": text, "ratio": {"type": "number"},
        "wait": {"type": "string", "format": "duration"}, "day": {"type": "string", "format": "date"},
        "set": {"type": "array", "items": int, "x-kubernetes-list-type": "set"}, "maps": {"type": "array", "items": keyed},
    }});
    let value = json!({
        "x-y": "a", "namespace": "a", "none": null, "ratio": 1, "wait": "2d", "day": "2020-01-02", "set": [1, 2],
        "maps": [[{"k": 1}, {"k": 2}], [{"k": 2}, {"k": 1}], [{"k": 2, "v": 9}, {"k": 1}]],
    });
    let lines = "
        self.x__dash__y == self.__namespace__ && self.namespace == 'a' && !has(self.none) && !oldSelf.hasValue()
        self.ratio / 2.0 == 0.5 && self.wait == duration('48h') && self.day.getDate() == 2
        self.set == [2, 1] && self.set != [2, 3] && size(self.set + [2, 3]) == 3
        self.maps[0] == self.maps[1] && self.maps[0] != self.maps[2] && (self.maps[0] + self.maps[2])[1].v == 9
        self.other ~> undefined field 'other'
    ";
    check_with(&schema, &value, lines);
}

#[test]
fn the_estimate_uses_size_limits_and_the_budget_is_charged_the_actual_cost() {
    let compile = |schema: Value| {
        env(&schema)
            .compile("self.all(x, x.contains('a'))")
            .unwrap()
    };
    assert!(
        compile(json!({"type": "array", "items": {"type": "string"}})).cost_max() > 100 * BUDGET
    );
    let bounded = compile(
        json!({"type": "array", "maxItems": 10, "items": {"type": "string", "maxLength": 5}}),
    );
    assert_eq!(
        (
            bounded.cost_max(),
            bounded.uses("self"),
            bounded.uses("oldSelf")
        ),
        (62, true, false)
    );
    let value = json!(["a", "ba"]);
    let mut budget = 20;
    assert_eq!(
        (bounded.eval(&[Input::Json(&value)], &mut budget), budget),
        (Ok(json!(true)), 8)
    );
    assert_eq!(
        bounded.eval(&[Input::Json(&value)], &mut budget),
        Err(Error::OutOfBudget)
    );
}

/// Checks one estimate per line: a cost, or `unbounded`, followed by an expression. The costs are
/// those that kube-apiserver 1.34 reports.
#[track_caller]
fn check_estimates(lines: &str) {
    let text = |length: u64| json!({"type": "string", "maxLength": length});
    let list = |item: Value, most: u64| json!({"type": "array", "items": item, "maxItems": most});
    let int = json!({"type": "integer"});
    let row = json!({"type": "object", "properties": {"port": int, "hosts": list(text(10), 50)}});
    let env = env(&json!({"type": "object", "properties": {
        "s": text(100), "t": text(10), "namespace": text(10), "n": int,
        "l": list(text(10), 20), "rows": list(row, 10),
        "m": {"type": "object", "maxProperties": 5, "additionalProperties": text(50)},
    }}));
    let mut wrong = Vec::new();
    for line in lines.trim().lines().map(str::trim) {
        let (expected, source) = line.split_once(' ').unwrap();
        let found = match env.compile(source).unwrap().cost_max() {
            cost if cost > 100 * BUDGET => "unbounded".to_owned(),
            cost => cost.to_string(),
        };
        if found != expected {
            wrong.push(format!("{line} gave {found}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn each_overload_has_its_own_estimate() {
    check_estimates(
        "
        3 matches(self.s, '^/v1$')
        84 self.s.matches('^/v1$')
        44 matches(url(self.s).getEscapedPath(), '^/v1$')
        unbounded url(self.s).getEscapedPath().matches('^/v1$')
        87 self.s.matches('a') == self.s.matches('b')
        85 self.s.find('a') == self.s
        49 quantity(self.s) == quantity(self.t)
        unbounded quantity(self.s) != quantity(self.t)
        88 url(self.t) == url(self.s)
        9 format.uuid() == format.uri()
        82 ip.isCanonical(self.s)
        52 cidr(self.t).containsIP(self.s)
        52 cidr(self.t).containsIP(ip(self.s))
        55 cidr(self.t).containsCIDR(self.s)
        55 cidr(self.t).containsCIDR(cidr(self.s))
        405 sets.contains(self.l, self.l)
        805 sets.equivalent(self.l, self.l)
        22 self.?s.optMap(x, size(x)) == self.?n
        21 self.?s.optFlatMap(x, self.?n) == self.?n
        ",
    );
}

#[test]
fn an_estimate_loses_track_of_a_size_where_kubernetes_does() {
    check_estimates(
        "
        126 self.l.join('-') == self.s
        unbounded [self.s, self.t].join('-') == self.s
        23 self.m['a'].contains('a')
        unbounded self.m.a.contains('a')
        6 self.__namespace__.contains('a')
        unbounded self.namespace.contains('a')
        92 self.s.split(',', 3).all(x, true)
        unbounded self.s.split(',', -1).all(x, true)
        4063 self.rows.all(r, r.hosts.all(h, h.contains('a')))
        63 self.rows.all(r, r.hosts.all(h, h.contains('a') && r.port > 0))
        ",
    );
}

#[test]
fn a_name_keeps_its_size_limit_only_if_the_schema_declares_all_implicit_fields() {
    let cost = |metadata: Value| {
        let schema = json!({"type": "object", "x-kubernetes-embedded-resource": true, "properties": {
            "apiVersion": {"type": "string"}, "kind": {"type": "string"},
            "metadata": {"type": "object", "properties": metadata},
        }});
        let program = env(&schema).compile("self.metadata.name.contains('a')");
        program.unwrap().cost_max()
    };
    let short = json!({"type": "string", "maxLength": 10});
    assert_eq!(cost(json!({"name": short, "generateName": short})), 7);
    assert_eq!(cost(json!({"name": short})), 314_576);
}

#[test]
fn a_rule_sees_labels_only_if_the_schema_declares_all_implicit_fields() {
    let text = json!({"type": "string"});
    let compiles = |metadata: Value| {
        let schema = json!({"type": "object", "x-kubernetes-embedded-resource": true, "properties": {
            "apiVersion": text, "kind": text,
            "metadata": {"type": "object", "properties": metadata},
        }});
        env(&schema).compile("has(self.metadata.labels)").is_ok()
    };
    let labels = json!({"type": "object", "additionalProperties": text});
    assert!(!compiles(json!({"labels": labels, "name": text})));
    assert!(compiles(
        json!({"labels": labels, "name": text, "generateName": text})
    ));
}

#[test]
fn each_overload_has_its_own_cost_at_run_time() {
    let env = env(&json!({"type": "string"}));
    let value = json!("2001:0db8:0000:0000:0000:0000:0000:0001");
    for (source, cost) in [
        ("matches(self, '^/v1$')", 2),
        ("self.matches('^/v1$')", 9),
        ("self.startsWith('2')", 5),
        ("ip.isCanonical(self)", 9),
        ("cidr('2001::/16').containsIP(self)", 7),
        ("sets.equivalent([self], [self])", 25),
    ] {
        let mut budget = BUDGET;
        let program = env.compile(source).unwrap();
        program.eval(&[Input::Json(&value)], &mut budget).unwrap();
        assert_eq!(BUDGET - budget, cost, "{source}");
    }
    // Sorting has a price only if the checker knows the type of the items.
    check(
        "
        size(dyn(lists.range(1000)).sort()) == 1000
        size(lists.range(1000).sort()) == 1000 ~> cost limit exceeded
        ",
    );
}

#[test]
fn patterns_have_go_semantics() {
    for (pattern, matching, other) in [
        (r"^\d\w$", "1a", "١é"),
        (r"^[\w-.]+$", "a-.", "/"),
        (r"^[][&&~~]+$", "[&~]", "a"),
        (r"^{{a}}{,2}b{2}$", "{{a}}{,2}bb", "abb"),
        (r"^\Q.+\E\<\101$", ".+<A", "aa<A"),
        (
            r"^(x{10}){1,100}?(y+)+\++z+{,2}$",
            "xxxxxxxxxxy+z{,2}",
            "xy+z",
        ),
        (r"(?i)^(?P<1>[[:alpha:]+--])\b", "A", "1"),
    ] {
        let compiled = Pattern::new(pattern).unwrap();
        assert!(
            compiled.is_match(matching) && !compiled.is_match(other),
            "{pattern}"
        );
    }
    for refused in [
        "(?=a)",
        r"(a)\1",
        "a{1001}",
        "(a{1000}){1000}",
        "(a{10}){101}",
        "((a{500})*){3}",
        "a++",
        "a+??",
        "a{2}{3}",
        "[a",
        "(?x)a",
        &r"(?i)\pL".repeat(30),
    ] {
        assert!(Pattern::new(refused).is_err(), "{refused}");
    }
}

#[test]
fn the_deepest_expressions_fit_the_stack_and_deeper_ones_are_refused() {
    let shapes = [
        ("(", ")"),
        ("[", "]"),
        ("{1: ", "}"),
        ("dyn(", ")"),
        ("[1].map(x, ", ")"),
        ("false ? 1 : ", ""),
        ("", " + 1"),
    ];
    for (open, close) in shapes {
        let nested = |count: usize| format!("{}self.n{}", open.repeat(count), close.repeat(count));
        let count = if close == "}" {
            60
        } else {
            parse::HEIGHT_MAX - 3
        };
        check(&format!("({}) != self", nested(count)));
        check(&format!("{} ~> recursion limit exceeded", nested(500)));
    }
    check(&["true"; 500].join(" && "));
}

#[test]
fn a_value_or_a_type_that_grows_too_much_ends_in_an_error() {
    let lines = [
        format!("[1]{} ~> too complex", ".map(x, {x: x})".repeat(40)),
        format!("[self]{} ~> cost limit exceeded", ".map(x, dyn([x, x]))".repeat(40)),
        format!("[1]{} ~> nested too deeply", ".map(x, dyn([[[[x]]]]))".repeat(40)),
        "'a'.replace('a', self).substring(0, 999).replace('a', self) == '' || true ~> cost limit exceeded".into(),
        "lists.range(999).all(i, size(self) > 0) ~> cost limit exceeded".into(),
        "lists.range(9223372036854775807) ~> cost limit exceeded".into(),
    ];
    check_with(&Value::Null, &"a".repeat(1 << 20).into(), &lines.join("\n"));
}

#[test]
fn a_variable_runs_once_and_a_long_chain_of_variables_fails() {
    let mut env = Env::new();
    let mut variables = vec![env.compose("v0", "1")];
    for index in 0..200 {
        variables.push(env.compose(
            &format!("v{}", index + 1),
            &format!("variables.v{index} + variables.v{index}"),
        ));
    }
    let eval = |source| {
        Activation::new(&Arena::default(), &[], &variables)
            .eval(&env.compile(source).unwrap(), &mut 9999)
    };
    assert_eq!(eval("variables.v30"), Ok(json!(1 << 30)));
    assert!(
        eval("variables.v200")
            .unwrap_err()
            .to_string()
            .ends_with("variables are nested too deeply")
    );
}

#[test]
fn bind_names_a_value_only_where_the_environment_allows_it() {
    let source = "[1].map(x, cel.bind(y, x + 1, [x, y]))";
    assert_eq!(
        Env::new()
            .with_bind()
            .compile(source)
            .unwrap()
            .eval(&[], &mut 99),
        Ok(json!([[1, 2]]))
    );
    assert!(Env::new().compile(source).is_err());
}

#[test]
fn no_prefix_of_an_expression_panics() {
    for line in LANGUAGE.lines().chain(LIBRARIES.lines()) {
        for (end, _) in line.char_indices().step_by(3) {
            let _ = (
                run(&Value::Null, &Value::Null, &line[..end]),
                Pattern::new(&line[end..]),
            );
        }
    }
}

#[test]
fn a_pattern_cannot_hide_its_flags() {
    for source in [r"(\Q\E?i)a", "(?P<n>?i)a"] {
        assert!(
            Pattern::new(source)
                .unwrap_err()
                .to_string()
                .contains("missing argument"),
            "{source}"
        );
    }
    assert!(
        Pattern::new("^(?i)(?P<n>a)(b|c)+()$")
            .unwrap()
            .is_match("ABC")
    );
}

#[test]
fn only_a_costly_pattern_is_left_to_the_evaluation() {
    let env = Env::new().deferring_costly_patterns();
    assert!(env.compile("'a'.matches('(')").is_err());
    let program = env.compile(r"'a'.matches(r'(\pL')").unwrap();
    assert!(program.eval(&[], &mut { BUDGET }).is_err());
}

#[test]
fn corner_cases_of_quantities_urls_and_formats_give_what_kubernetes_gives() {
    check(
        r"
        ['1.5Gi', '100Ti', '1.0', '1000m', '1234567890123456789'].all(text, !quantity(text).isInteger())
        ['1.5k', '1536Mi', '99Ti', '1e3', '007', '0'].all(text, quantity(text).isInteger())
        quantity('1.5Gi').asInteger() > 0 ~> cannot convert value to integer
        !quantity('500m').add(quantity('500m')).isInteger() && quantity('0m').add(1).isInteger() && !quantity('1.5Gi').sub(1).isInteger()
        quantity('700m').asApproximateFloat() != 0.7 && quantity('1.5k').asApproximateFloat() == 1500.0
        quantity('1.5Gi') == quantity('1536Mi')
        !isURL('https://a.b#z') && isURL('https://a.b/#z') && isURL('https://a.b?y#z') && isURL('//a b')
        url('https://a.b/c#z').getEscapedPath() == '/c'
        url('https://a.b#z').getHost() == '' ~> in host name
        format.uri().validate('https://a.b#z').hasValue()
        format.byte().validate('').hasValue() && !format.byte().validate('YR==').hasValue()
        ",
    );
}
