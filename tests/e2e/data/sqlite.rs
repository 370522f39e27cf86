//! SQLite databases with real processes: `coracle run`, `coracle sql`, workers, and a bank that
//! loses its members.

use std::fs;

use serde_json::json;

use crate::harness::{
    Advice, Cluster, CommandOutput, Http, User, eventually, machines, test_guest,
};
use crate::membership::workers::worker;
use crate::tests;

mod bank;

use bank::a_bank_loses_no_acknowledged_transfer_to_kills_power_cuts_freezes_and_partitions;

tests! {
    a_database_is_restored_only_from_a_directory_that_has_its_file: [],
    an_import_replaces_tables_only_after_confirmation_and_keeps_them: [],
    every_commit_during_an_import_is_in_the_kept_files_or_in_the_new_database: [],
    a_deleted_database_that_a_pod_may_open_can_be_exported_but_takes_no_import: [Kubectl],
    a_spin_application_has_its_database_and_the_cli_migrates_queries_and_exports_it: [WasmTargets, Python("sqlite3")],
    the_migrations_of_another_tool_are_neither_undone_nor_repeated: [],
    a_first_release_migrates_before_its_workload_exists: [],
    a_bad_migration_is_undone_from_the_kept_files: [],
    a_migration_whose_database_cannot_be_kept_needs_force: [],
    a_new_constraint_prints_no_table: [],
    a_large_export_imports_unchanged_and_a_refused_file_changes_nothing: [],
    the_roles_admin_and_edit_may_use_their_databases_and_view_may_not: [],
    a_role_grants_one_database_and_one_verb: [],
    a_pod_on_a_worker_has_its_own_database_on_a_full_member: [WasmTargets, Members(2)],
    a_long_statement_of_a_silent_machine_keeps_no_other_writer_waiting: [WasmTargets, Members(2)],
    consecutive_reads_on_every_member_see_all_earlier_commits: [WasmTargets, Members(3)],
    a_bank_loses_no_acknowledged_transfer_to_kills_power_cuts_freezes_and_partitions:
        [WasmTargets, Root, Namespaces, Cgroups, Program("mkfs.ext4"), Python("fcntl"), Alone],
}

const IMAGE: &str = "localhost:1/sqlite:1";
const MANIFEST: &str = r#"
spin_manifest_version = 2
application.name = "todo"
trigger.http = [{route = "/...", component = "todo"}]
component.todo = {source = "sqlite.wasm", sqlite_databases = ["default"]}
"#;

/// Sends statements to the guest `sqlite` behind a proxy path, and returns its response.
#[track_caller]
fn post(cluster: &User, proxy: &str, statements: &str) -> String {
    let path = format!("/api/v1/namespaces/default/{proxy}");
    eventually("the guest responds", || {
        let response = cluster
            .http()
            .send("POST", &path, "text/plain", statements.into())?;
        if response.code == 200 || response.text.starts_with("Error::") {
            Ok(response.text.trim().to_owned())
        } else {
            Err(response.text)
        }
    })
}

fn a_spin_application_has_its_database_and_the_cli_migrates_queries_and_exports_it() {
    let cluster = Cluster::up();
    cluster.write("spin.toml", MANIFEST);
    fs::write(cluster.path("sqlite.wasm"), test_guest("examples/sqlite")).unwrap();
    cluster.coracle(&["run", "spin.toml"]).ok();
    let sql = |arguments: &[&str]| {
        cluster.coracle(&[&["sql", "deployment/todo"][..], arguments].concat())
    };
    let migrate = || sql(&["--migrations", "migrations"]);

    fs::create_dir(cluster.path("migrations")).unwrap();
    cluster.write("migrations/1_items.sql", "CREATE TABLE items (title TEXT);");
    assert_eq!(migrate().ok().trim(), "Applied 1_items.sql");
    let by_bare_name = ["sql", "todo", "SELECT title FROM items"];
    assert!(cluster.coracle(&by_bare_name).ok().contains("title"));
    cluster.write(
        "migrations/2_done.sql",
        "ALTER TABLE items ADD done; SELECT nothing_here;",
    );
    assert!(
        migrate()
            .fails()
            .contains("migration 2_done.sql: no such column")
    );
    cluster.write("migrations/2_done.sql", "ALTER TABLE items ADD done;");
    assert_eq!(migrate().ok().trim(), "Applied 2_done.sql");
    assert!(migrate().ok().contains("already has every migration"));
    cluster.write("migrations/1_items.sql", "CREATE TABLE items (name TEXT);");
    assert!(
        migrate()
            .fails()
            .contains("has changed since it was applied")
    );

    let insert = "INSERT INTO items (title) VALUES ('milk')";
    assert_eq!(post(&cluster, "services/todo:8080/proxy/", insert), "");
    assert_eq!(
        post(&cluster, "services/todo:8080/proxy/other", insert),
        "Error::AccessDenied"
    );
    assert!(
        sql(&["BEGIN; DELETE FROM items"])
            .fails()
            .contains("rolled back")
    );
    assert_eq!(
        sql(&["SELECT * FROM items"]).ok().trim(),
        "title   done\nmilk    NULL"
    );

    sql(&["--export", "copy.db"]).ok();
    let check = "import sqlite3, sys; \
        assert sqlite3.connect(sys.argv[1]).execute('SELECT title FROM items').fetchall() == [('milk',)]";
    let mut python = std::process::Command::new("python3");
    python.args(["-c", check]).arg(cluster.path("copy.db"));
    assert!(python.status().unwrap().success());

    sql(&["DROP TABLE items"]).ok();
    sql(&["--import", "copy.db", "--yes"]).ok();
    let titles = post(
        &cluster,
        "services/todo:8080/proxy/",
        "SELECT title FROM items",
    );
    assert!(titles.contains("milk"), "{titles}");

    let seed = "INSERT INTO items (title) VALUES ('tea'), ('rice'); DELETE FROM items WHERE title = 'milk'";
    assert_eq!(
        sql(&[seed]).ok().trim(),
        "Rows changed by the last INSERT, UPDATE or DELETE: 1"
    );
}

const READER: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: orders, annotations: {coracle.dev/database: "true"}}
spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader}
rules: [{apiGroups: [coracle.dev], resources: [databases], resourceNames: [orders], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: reader}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
"#;

fn the_migrations_of_another_tool_are_neither_undone_nor_repeated() {
    let cluster = Cluster::up();
    cluster.apply(READER);
    let sql = |statements: &str| cluster.coracle(&["sql", "pvc/orders", statements]);
    let migrate = || cluster.coracle(&["sql", "pvc/orders", "--migrations", "goose"]);
    fs::create_dir(cluster.path("goose")).unwrap();
    cluster.write(
        "goose/1_count.sql",
        "-- +goose Up\nUPDATE t SET a = a + 1;\n-- +goose Down\nDROP TABLE t;",
    );
    sql("CREATE TABLE t AS SELECT 0 AS a; CREATE TABLE goose_db_version (id)").ok();
    assert!(migrate().fails().contains("another tool may have applied"));
    sql("DROP TABLE goose_db_version").ok();
    migrate().ok();
    assert_eq!(sql("SELECT a FROM t").ok().trim(), "a\n1");

    cluster.write("goose/2_good.sql", "CREATE TABLE u (a)");
    cluster.write("goose/3_bad.sql", "DROP TABLE missing");
    assert!(migrate().fails().contains("applied before it: 2_good.sql"));
}

const API_CLAIM: &str = "sqlite.default.deployment.api.default";

/// Adds a migration, and applies all of them to [`API_CLAIM`].
fn migrate_api(cluster: &Cluster, file: &str, sql: &str, options: &[&str]) -> CommandOutput {
    fs::create_dir_all(cluster.path("migrations")).unwrap();
    cluster.write(&format!("migrations/{file}"), sql);
    let claim = format!("pvc/{API_CLAIM}");
    cluster.coracle(&[&["sql", &claim, "--migrations", "migrations"], options].concat())
}

const FIRST_MIGRATION: &str = "CREATE TABLE items AS SELECT 'tea' AS name";

fn a_first_release_migrates_before_its_workload_exists() {
    let cluster = Cluster::up();
    let migrate = |options| migrate_api(&cluster, "1_items.sql", FIRST_MIGRATION, options);
    assert!(migrate(&[]).fails().contains("not found"));
    migrate(&["--create"]).ok();
    assert!(migrate(&["--create"]).ok().contains("already has"));
    let unnamed = ["sql", "pvc/api", "--migrations", "migrations", "--create"];
    assert!(cluster.coracle(&unnamed).fails().contains("ACCOUNT.SCOPE"));

    cluster.create_deployment("api", "coracle.dev/examples/web:v1");
    let items = cluster.coracle(&["sql", "deployment/api", "SELECT name FROM items"]);
    assert_eq!(items.ok().trim(), "name\ntea");
}

fn a_bad_migration_is_undone_from_the_kept_files() {
    let cluster = Cluster::up();
    // Neither an empty database nor one that needs no migration is kept.
    for _ in 0..2 {
        migrate_api(&cluster, "1_items.sql", FIRST_MIGRATION, &["--create"]).ok();
    }
    migrate_api(&cluster, "2_bad.sql", "DROP TABLE items", &[]).ok();
    let id = super::kept_files::until_kept(&cluster, "replaced", 1).remove(0);
    cluster
        .coracle(&["volume", "restore", API_CLAIM, "--kept", &id, "--force"])
        .ok();

    let corrected = migrate_api(&cluster, "2_bad.sql", "ALTER TABLE items ADD price", &[]);
    assert_eq!(corrected.ok().trim(), "Applied 2_bad.sql");
}

fn a_migration_whose_database_cannot_be_kept_needs_force() {
    let cluster = Cluster::up();
    migrate_api(&cluster, "1_items.sql", FIRST_MIGRATION, &["--create"]).ok();
    // A file in the place of their directory leaves no room for kept files.
    let volumes = cluster.data_dir().join("volumes");
    let _ = fs::remove_dir(&volumes);
    fs::write(volumes, "").unwrap();

    let migrate = |options| migrate_api(&cluster, "2_drop.sql", "DROP TABLE items", options);
    assert!(migrate(&[]).fails().contains("pass --force"));
    assert_eq!(migrate(&["--force"]).ok().trim(), "Applied 2_drop.sql");
}

fn a_deleted_database_that_a_pod_may_open_can_be_exported_but_takes_no_import() {
    let cluster = Cluster::up();
    let container = json!({"name": "main", "image": "coracle.dev/examples/web:v1"});
    let spec = json!({"nodeSelector": {"no": "node"}, "containers": [container]});
    cluster.create("pod/app", json!({"spec": spec}));
    cluster
        .coracle(&["sql", "pod/app", "CREATE TABLE t (a)"])
        .ok();
    cluster
        .run(&["delete", "pvc", "--all", "--wait=false"])
        .ok();

    let sql = |option: &str, file: &str| cluster.coracle(&["sql", "pod/app", option, file]);
    sql("--export", "saved.db").ok();
    let refusal = sql("--import=saved.db", "--yes").fails();
    cluster.write("other.db-wal", "the commits of another database");
    assert!(sql("--export", "other.db").fails().contains("other.db-wal"));

    let cancel = Advice::at(&refusal, "is being deleted; keep it with");
    cancel.with(&cluster.names("pvc")[0]).run(&cluster).ok();
    sql("--import=saved.db", "--yes").ok();
}

fn a_new_constraint_prints_no_table() {
    let cluster = Cluster::up();
    cluster.apply(READER);
    let sql = "CREATE TABLE t (a); ALTER TABLE t ALTER a SET NOT NULL";
    let output = cluster.coracle(&["sql", "pvc/orders", sql]).ok();
    assert!(output.starts_with("Rows changed"), "{output}");
}

fn a_large_export_imports_unchanged_and_a_refused_file_changes_nothing() {
    let cluster = Cluster::up();
    cluster.apply(READER);
    cluster.apply(&READER.replace("orders", "source").replace("16Mi", "1Gi"));
    let fill = "CREATE TABLE t AS SELECT randomblob(9000000); \
        CREATE VIRTUAL TABLE f USING fts5(a); INSERT INTO f VALUES ('buy milk')";
    cluster.coracle(&["sql", "pvc/source", fill]).ok();
    cluster
        .coracle(&["sql", "pvc/source", "--export", "first.db"])
        .ok();
    let import = |file: &str| cluster.coracle(&["sql", "pvc/orders", "--import", file, "--yes"]);
    import("first.db").ok();

    assert!(import("first.db").fails().contains("raise the size"));
    cluster.write("first.db-wal", "the latest commits");
    assert!(import("first.db").fails().contains("first.db-wal"));
    cluster.write("dump.sql", fill);
    assert!(import("dump.sql").fails().contains("not a database"));
    cluster.write("empty.db", "");
    assert!(import("empty.db").fails().contains("empty or incomplete"));

    cluster
        .coracle(&["sql", "pvc/orders", "--export", "second.db"])
        .ok();
    let read = |file: &str| fs::read(cluster.path(file)).unwrap();
    assert!(read("first.db") == read("second.db"));
    let search = ["sql", "pvc/orders", "SELECT a FROM f('milk')"];
    assert_eq!(cluster.coracle(&search).ok().trim(), "a\nbuy milk");
}

/// Returns a client with a token of the ServiceAccount `default`.
fn default_account(cluster: &Cluster) -> crate::harness::Http {
    let tokens = "/api/v1/namespaces/default/serviceaccounts/default/token";
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest"});
    let token = cluster.http().json("POST", tokens, &request).ok().json();
    let token = crate::harness::Token::Other(token["status"]["token"].as_str().unwrap());
    crate::harness::Http::new(&cluster.kubeconfig(), token)
}

fn the_roles_admin_and_edit_may_use_their_databases_and_view_may_not() {
    let cluster = Cluster::up();
    let account = default_account(&cluster);
    // A 404 for the missing claim shows that the request was authorized.
    for (role, code) in [("admin", 404), ("edit", 404), ("view", 403)] {
        cluster.apply(&format!(
            "
apiVersion: v1
kind: Namespace
metadata: {{name: {role}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{name: team, namespace: {role}}}
roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {role}}}
subjects: [{{kind: ServiceAccount, name: default, namespace: default}}]"
        ));
        eventually("the role has its aggregated rules", || {
            let pods = account.get(&format!("/api/v1/namespaces/{role}/pods"));
            (pods.code == 200).then_some(()).ok_or(pods.text)
        });
        let claim = format!("/coracle/v1/namespaces/{role}/pvc/orders");
        let file = format!("{claim}/database");
        let body = json!({"sql": "SELECT 1"});
        for response in [
            account.json("POST", &format!("{claim}/sql"), &body),
            account.json("PUT", &file, &body),
            account.get(&file),
        ] {
            assert_eq!(response.code, code, "{role}: {}", response.text);
        }
    }
}

fn a_role_grants_one_database_and_one_verb() {
    let cluster = Cluster::up();
    cluster.apply(READER);
    cluster
        .coracle(&["sql", "pvc/orders", "CREATE TABLE t (a)"])
        .ok();
    let reader = default_account(&cluster);

    let claims = "/coracle/v1/namespaces/default/pvc";
    let export = reader.get(&format!("{claims}/orders/database")).ok();
    assert!(export.text.starts_with("SQLite format 3"));
    assert_eq!(reader.get(&format!("{claims}/other/database")).code, 403);
    assert_eq!(
        reader
            .get(&format!("{claims}/other/database?name=orders"))
            .code,
        403
    );
    let statement = json!({"sql": "DROP TABLE t"});
    let import = reader.json("PUT", &format!("{claims}/orders/database"), &statement);
    assert_eq!(import.code, 403);
    assert_eq!(
        reader
            .json("POST", &format!("{claims}/orders/sql"), &statement)
            .code,
        403
    );
}

fn a_pod_on_a_worker_has_its_own_database_on_a_full_member() {
    let cluster = Cluster::up();
    let _shed = worker(&cluster, "shed");
    fs::write(cluster.path("sqlite.wasm"), test_guest("examples/sqlite")).unwrap();
    cluster
        .coracle(&["image", "import", IMAGE, "sqlite.wasm"])
        .ok();
    for name in ["till", "stranger"] {
        let mut pod = pod_on("shed");
        pod["metadata"] = json!({"annotations": {"coracle.dev/key-value-scope": name}});
        pod["spec"]["containers"][0]["resources"] = json!({"limits": {"ephemeral-storage": "4Mi"}});
        cluster.create(&format!("pod/{name}"), pod);
    }
    let statements = "BEGIN;\nCREATE TABLE t (a);\nINSERT INTO t VALUES (7);\nCOMMIT";
    assert_eq!(post(&cluster, "pods/till:8080/proxy/", statements), "");
    assert!(
        post(&cluster, "pods/stranger:8080/proxy/", "SELECT a FROM t").contains("no such table")
    );
    assert_eq!(
        cluster
            .coracle(&["sql", "pod/till", "SELECT a FROM t"])
            .ok()
            .trim(),
        "a\n7"
    );

    // The pod's disk limit applies to its temporary files on the other node.
    let spill = |bytes: u32| {
        let statement = format!("CREATE TEMP TABLE large AS SELECT zeroblob({bytes})");
        post(&cluster, "pods/till:8080/proxy/", &statement)
    };
    assert_eq!(spill(3_000_000), "");
    assert!(spill(9_000_000).contains("may hold at most 4194304 bytes"));
}

fn a_long_statement_of_a_silent_machine_keeps_no_other_writer_waiting() {
    let cluster = Cluster::up();
    let shed = worker(&cluster, "shed");
    fs::write(cluster.path("sqlite.wasm"), test_guest("examples/sqlite")).unwrap();
    cluster
        .coracle(&["image", "import", IMAGE, "sqlite.wasm"])
        .ok();
    cluster.create("pod/till", pod_on("shed"));
    assert_eq!(
        post(&cluster, "pods/till:8080/proxy/", "CREATE TABLE t (a)"),
        ""
    );
    let sql = |statements| cluster.coracle(&["sql", "pod/till", statements]);

    let endless = "BEGIN;\nINSERT INTO t VALUES ('silent');\n\
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";
    let path = "/api/v1/namespaces/default/pods/till:8080/proxy/";
    let http = Http::without_retries(&cluster.kubeconfig());
    std::thread::scope(|scope| {
        scope.spawn(|| http.send("POST", path, "text/plain", endless.into()));
        eventually("the transaction has the write lock", || {
            let other = sql("BEGIN IMMEDIATE; COMMIT");
            let is_locked = other.stderr.contains("database is locked");
            is_locked.then_some(()).ok_or(other)
        });
        // Its kernel still answers, so the connection never breaks.
        shed.send_signal("STOP");
        let inserted = sql("INSERT INTO t VALUES ('other')");
        shed.send_signal("CONT");
        inserted.ok();
    });
    assert_eq!(sql("SELECT a FROM t").ok().trim(), "a\nother");
}

fn consecutive_reads_on_every_member_see_all_earlier_commits() {
    let members = machines::three([&["--name", "a"], &["--name", "b"], &["--name", "c"]]);
    let cluster = &members[0];
    fs::write(cluster.path("sqlite.wasm"), test_guest("examples/sqlite")).unwrap();
    cluster
        .coracle(&["image", "import", IMAGE, "sqlite.wasm"])
        .ok();
    let nodes = ["a", "b", "c"];
    for node in nodes {
        cluster.create(&format!("pod/{node}"), pod_on(node));
    }
    let run = |node, statements| post(cluster, &format!("pods/{node}:8080/proxy/"), statements);
    assert_eq!(run("a", "CREATE TABLE t AS SELECT 0 AS n"), "");
    let reads = ["SELECT n FROM t"; 10].join(";\n");
    let statements = format!("{reads};\nUPDATE t SET n = n + 1;\n{reads}");
    for (before, node) in nodes.repeat(2).into_iter().enumerate() {
        let expected = [before, before + 1].map(|n| format!("{n}\n").repeat(10));
        assert_eq!(run(node, &statements), expected.concat().trim());
    }
}

/// Returns a pod that runs the guest `sqlite` on a node.
fn pod_on(node: &str) -> serde_json::Value {
    let container = json!({"name": "main", "image": IMAGE, "ports": [{"containerPort": 8080}]});
    json!({"spec": {"nodeName": node, "containers": [container]}})
}

fn an_import_replaces_tables_only_after_confirmation_and_keeps_them() {
    let cluster = Cluster::up();
    cluster.apply(READER);
    let sql = |argument: &str| cluster.coracle(&["sql", "pvc/orders", argument]);
    sql("CREATE TABLE t AS SELECT 'old' AS a").ok();
    sql("--export=old.db").ok();
    sql("UPDATE t SET a = 'new'").ok();

    assert!(sql("--import=old.db").fails().contains("--yes"));
    assert_eq!(sql("SELECT a FROM t").ok().trim(), "a\nnew");

    cluster
        .coracle(&["sql", "pvc/orders", "--import=old.db", "--yes"])
        .ok();
    assert_eq!(sql("SELECT a FROM t").ok().trim(), "a\nold");
    let id = super::kept_files::until_kept(&cluster, "replaced", 1).remove(0);
    cluster
        .coracle(&["volume", "restore", "orders", "--kept", &id, "--force"])
        .ok();
    assert_eq!(sql("SELECT a FROM t").ok().trim(), "a\nnew");

    sql("DROP TABLE t").ok();
    sql("--import=old.db").ok();
    assert_eq!(sql("SELECT a FROM t").ok().trim(), "a\nold");
}

fn every_commit_during_an_import_is_in_the_kept_files_or_in_the_new_database() {
    const SQL: &str = "/coracle/v1/namespaces/default/persistentvolumeclaims/orders/sql";
    let cluster = Cluster::up();
    cluster.apply(READER);
    let sql = |argument: &str| cluster.coracle(&["sql", "pvc/orders", argument]).ok();
    // The large row makes the copy take a while.
    sql("CREATE TABLE t (a); CREATE TABLE large AS SELECT randomblob(4000000)");
    sql("--export=empty.db");
    let committed = std::thread::scope(|scope| {
        let arguments = ["sql", "pvc/orders", "--import=empty.db", "--yes"];
        let cluster = &cluster;
        let import = scope.spawn(move || cluster.coracle(&arguments).ok());
        let insert = json!({"sql": "INSERT INTO t VALUES (1)"});
        let mut committed = 0;
        while !import.is_finished() {
            committed += u32::from(cluster.request("POST", SQL, &insert).code == 200);
        }
        committed
    });

    let count = || -> u32 {
        let table = sql("SELECT count(*) FROM t");
        table.trim().lines().last().unwrap().parse().unwrap()
    };
    let new = count();
    let id = super::kept_files::until_kept(&cluster, "replaced", 1).remove(0);
    cluster
        .coracle(&["volume", "restore", "orders", "--kept", &id, "--force"])
        .ok();
    assert_eq!(count() + new, committed);
}

fn a_database_is_restored_only_from_a_directory_that_has_its_file() {
    let cluster = Cluster::up();
    cluster.apply(READER);
    let sql = |argument: &str| cluster.coracle(&["sql", "pvc/orders", argument]);
    let restore = || cluster.coracle(&["volume", "restore", "orders", "--from", "files"]);
    fs::create_dir(cluster.path("files")).unwrap();
    sql("CREATE TABLE t AS SELECT 'tea' AS a").ok();

    sql("--export=files/orders.db").ok();
    let import = Advice::at(&restore().fails(), "no SQLite file named database.sqlite");
    sql("DROP TABLE t").ok();
    let import = import.with("files/orders.db pvc/orders");
    import.run(&cluster).ok();
    assert_eq!(sql("SELECT a FROM t").ok().trim(), "a\ntea");

    sql("--export=files/database.sqlite").ok();
    sql("DROP TABLE t").ok();
    restore().ok();
    assert_eq!(sql("SELECT a FROM t").ok().trim(), "a\ntea");
}
