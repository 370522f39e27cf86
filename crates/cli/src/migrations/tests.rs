use super::*;

/// Reads a directory whose files all have the same contents. `names` is separated by spaces.
fn read_files(names: &str, contents: &str) -> Result<Vec<MigrationScript>> {
    let directory = tempfile::tempdir().unwrap();
    for name in names.split(' ') {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
    }
    read(directory.path())
}

#[track_caller]
fn assert_refused(names: &str, contents: &str, reason: &str) {
    let error = format!("{:#}", read_files(names, contents).unwrap_err());
    assert!(error.contains(reason), "{names} with {contents:?}: {error}");
}

#[test]
fn migrations_are_ordered_by_version_and_scripts_that_undo_them_are_left_out() {
    for (ordered, skipped) in [
        ("9_a.up.sql 10_b.sql", "9_a.down.sql README.md ._10_b.sql"),
        (
            "V1__a.sql V1.2__b.sql V1_10__c.sql V2__d.sql V10__e.sql",
            "U2__d.sql",
        ),
        (
            "1.do.sql 2.do.rollback.sql",
            "1.undo.sql 2.undo.rollback.sql",
        ),
        (
            "20260101_2_a.sql 20260101_10_b.sql",
            "20260101_2_a.rollback.sql",
        ),
        (
            "1-a-up.sql 2_scale_down.sql",
            "1-a-down.sql meta/1.json embed.go",
        ),
    ] {
        let scripts = read_files(&format!("{ordered} {skipped}"), "").unwrap();
        let names: Vec<&str> = scripts.iter().map(|script| &*script.name).collect();
        assert_eq!(names.join(" "), ordered);
    }
}

#[test]
fn only_the_up_section_of_a_file_runs() {
    for (up, down) in [
        ("-- +goose Up\n-- +goose StatementBegin", "-- +goose Down"),
        ("\u{feff}--+goose up\r", "  --  +GOOSE DOWN\r"),
        ("-- migrate:up", "-- migrate:down transaction:false"),
        ("-- A comment.\n-- +migrate Up", "-- +migrate Down"),
    ] {
        let up = format!("{up}\nCREATE TABLE t (a);\n");
        let down = format!("{down}\nDROP TABLE t;\n");
        for contents in [format!("{up}{down}"), format!("{down}{up}")] {
            let sql = read_files("1_a.sql", &contents).unwrap().remove(0).sql;
            assert!(sql.contains("CREATE") && !sql.contains("DROP"), "{sql}");
        }
    }
}

#[test]
fn a_file_with_ordinary_comments_is_sent_unchanged() {
    let contents =
        "-- depends:\n-- Undo history\r\nCREATE TABLE t (a);\n-- Rollback:\n-- DROP TABLE t;";
    assert_eq!(read_files("1_a.sql", contents).unwrap()[0].sql, contents);
}

#[test]
fn one_doubtful_name_refuses_the_whole_directory() {
    for (name, reason) in [
        ("R__views.sql", "must begin with a version"),
        ("schema.sql", "must begin with a version"),
        ("V1__a.revert.sql", "the same version"),
        ("U2__b.sql", "refinery would run it"),
        ("2_backfill.go", "only .sql files"),
        ("later/more/V2__b.sql", "subdirectories"),
    ] {
        assert_refused(&format!("V1__a.sql {name}"), "", reason);
    }
}

#[test]
fn a_down_file_without_its_up_file_refuses_the_whole_directory() {
    for names in [
        "1_a_up.sql 1_a_down.sql 2_b_down.sql",
        "1-a-up.sql 2-b-down.sql",
    ] {
        assert_refused(names, "", "up file is missing");
    }
}

#[test]
fn one_doubtful_line_refuses_the_whole_directory() {
    for (line, reason) in [
        ("-- Down", "may undo"),
        ("/* Down Migration */", "may undo"),
        ("-- Down Migration (rollback)", "may undo"),
        ("-- DOWN: drop the table", "may undo"),
        ("-- Rollback script for t", "may undo"),
        ("-- //@UNDO", "may undo"),
        ("# --- !Downs", "may undo"),
        ("-- +micrate Down", "may undo"),
        ("---- create above / drop below ----", "may undo"),
        ("-- +goose Down", "belong to no section"),
        ("-- +goose ENVSUB ON", "the directive"),
        ("-- +goose NO TRANSACTION", "runs in a transaction"),
        ("-- depends: V2__b", "does not come before it"),
        ("INSERT INTO t VALUES ('${user}');", "placeholders"),
    ] {
        let contents = format!("CREATE TABLE t (a);\n{line}\nDROP TABLE t;");
        assert_refused("V1__a.sql", &contents, reason);
    }
}
