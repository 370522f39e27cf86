//! Calls each function of version 3.1 of Spin's SQLite interface, and reports the results.

use crate::spin::sqlite::sqlite::{Connection, Value};

wit_bindgen::generate!({
    inline: "
        package test:sql;
        world sql {
            import spin:sqlite/sqlite@3.1.0;
            export report: async func() -> string;
        }
        package spin:sqlite@3.1.0 {
            interface sqlite {
                variant error { no-such-database, access-denied, invalid-connection, database-full, io(string) }
                variant value { integer(s64), real(f64), text(string), blob(list<u8>), null }
                record row-result { values: list<value> }
                record query-result { columns: list<string>, rows: list<row-result> }
                resource connection {
                    open: static func(database: string) -> result<connection, error>;
                    open-async: static async func(database: string) -> result<connection, error>;
                    execute: func(statement: string, parameters: list<value>) -> result<query-result, error>;
                    execute-async: async func(statement: string, parameters: list<value>)
                        -> result<tuple<list<string>, stream<row-result>, future<result<_, error>>>, error>;
                    last-insert-rowid: func() -> s64;
                    last-insert-rowid-async: async func() -> s64;
                    changes: func() -> u64;
                    changes-async: async func() -> u64;
                }
            }
        }
    ",
    generate_all,
});

struct Library;
export!(Library);

impl Guest for Library {
    async fn report() -> String {
        let first = Connection::open("default").unwrap();
        first.execute("CREATE TABLE t (a)", &[]).unwrap();
        first.execute("BEGIN", &[]).unwrap();
        let values = [Value::Integer(5), Value::Integer(6)];
        first
            .execute("INSERT INTO t VALUES (?), (?)", &values)
            .unwrap();
        let mut numbers = vec![first.changes() as i64, first.last_insert_rowid()];
        first.execute("COMMIT", &[]).unwrap();

        let second = Connection::open_async("default".into()).await.unwrap();
        let insert =
            second.execute_async("INSERT INTO t VALUES (?)".into(), vec![Value::Integer(7)]);
        drop(insert.await.unwrap());
        numbers.push(second.changes_async().await as i64);
        numbers.push(second.last_insert_rowid_async().await);
        let select = second.execute_async("SELECT a FROM t".into(), Vec::new());
        let (columns, rows, outcome) = select.await.unwrap();
        for row in rows.collect().await {
            if let [Value::Integer(number)] = row.values[..] {
                numbers.push(number);
            }
        }
        outcome.await.unwrap();
        format!("{} {numbers:?}", columns[0])
    }
}
