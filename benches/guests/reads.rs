//! A WASI 0.2 service whose pages make twenty reads, of SQLite or of the key-value store.

#[path = "reads/data.rs"]
mod data;

use std::error::Error;
use std::io::Write as _;

use wasip2::exports::http::incoming_handler::Guest;
use wasip2::http::types::{
    Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam,
};

use crate::fermyon::spin::sqlite::{Connection, Value};
use crate::wasi::keyvalue::store;

wit_bindgen::generate!({
    inline: "
        package bench:reads;
        world reads {
            import fermyon:spin/sqlite@2.0.0;
            import wasi:keyvalue/store@0.2.0-draft2;
        }
    ",
    path: ["../../examples/todo/wit", "../../tests/web/programs/wit/keyvalue.wit"],
    world: "bench:reads/reads",
    generate_all,
});
wasip2::http::proxy::export!(Reads);

struct Reads;

impl Guest for Reads {
    fn handle(request: IncomingRequest, out: ResponseOutparam) {
        let path = request.path_with_query().unwrap_or_default();
        let text = answer(&path).unwrap_or_else(|error| error.to_string());
        let response = OutgoingResponse::new(Fields::new());
        let body = response.body().expect("the body is taken once");
        ResponseOutparam::set(out, Ok(response));
        let mut stream = body.write().expect("the stream is taken once");
        // A write error only means that the client has disconnected.
        let sent = stream.write_all(text.as_bytes());
        drop(stream);
        if sent.is_ok() {
            let _ = OutgoingBody::finish(body, None);
        }
    }
}

fn answer(path: &str) -> Result<String, Box<dyn Error>> {
    match path {
        "/fill" => fill(),
        "/sqlite" => {
            let database = Connection::open("default")?;
            let read = |key| {
                let sql = "SELECT name FROM products WHERE id = ?";
                let result = database.execute(sql, &[Value::Integer(key)])?;
                match result.rows.first().map(|row| &row.values[..]) {
                    Some([Value::Text(name)]) => Ok(name.clone()),
                    _ => Err("a product is missing".into()),
                }
            };
            data::page_keys().map(read).collect()
        }
        _ => {
            let bucket = store::open("default")?;
            let read = |key: i64| {
                let name = bucket.get(&key.to_string())?;
                Ok(String::from_utf8(name.ok_or("a product is missing")?)?)
            };
            data::page_keys().map(read).collect()
        }
    }
}

fn fill() -> Result<String, Box<dyn Error>> {
    let database = Connection::open("default")?;
    database.execute("BEGIN IMMEDIATE", &[])?;
    let table = "CREATE TABLE IF NOT EXISTS products (id INTEGER PRIMARY KEY, name TEXT)";
    database.execute(table, &[])?;
    for key in 0..data::PRODUCTS {
        let row = [Value::Integer(key), Value::Text(data::name(key))];
        database.execute("REPLACE INTO products VALUES (?, ?)", &row)?;
    }
    database.execute("COMMIT", &[])?;
    let bucket = store::open("default")?;
    for key in data::page_keys() {
        bucket.set(&key.to_string(), data::name(key).as_bytes())?;
    }
    Ok("done".into())
}
