//! A WASI 0.2 service that reads and writes the built-in SQLite.

#[path = "orders/page.rs"]
mod page;

use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

use wasip2::exports::http::incoming_handler::Guest;
use wasip2::http::types::{
    Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam,
};

use crate::fermyon::spin::sqlite::{Connection, Error, Value};
use crate::page::Order;

wit_bindgen::generate!({ world: "client", path: "../../examples/todo/wit" });
wasip2::http::proxy::export!(Orders);

static REQUESTS: AtomicU64 = AtomicU64::new(0);

struct Orders;

impl Guest for Orders {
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

fn answer(path: &str) -> Result<String, Error> {
    let database = Connection::open("default")?;
    match path {
        "/schema" => {
            for statement in page::SCHEMA {
                database.execute(statement, &[])?;
            }
        }
        "/inserts" => {
            database.execute("BEGIN", &[])?;
            for _ in 0..page::BATCH {
                database.execute(page::INSERT, &[Value::Integer(page::BUYER)])?;
            }
            database.execute("COMMIT", &[])?;
        }
        "/queries" => {
            for number in 0..page::BATCH {
                let found = read(&database, page::READ_ONE, page::scattered(number))?;
                assert_eq!(found.len(), 1);
            }
        }
        "/many" => {
            let before = memory_bytes();
            let rows = database.execute(page::READ_MANY, &[])?.rows;
            assert_eq!(rows.len(), page::MANY_ROWS);
            return Ok((memory_bytes() - before).to_string());
        }
        _ => {
            let number = REQUESTS.fetch_add(1, Ordering::Relaxed);
            if number.is_multiple_of(page::REQUESTS_PER_INSERT) {
                database.execute(page::INSERT, &[Value::Integer(page::BUYER)])?;
            }
            let orders = read(&database, page::READ_PAGE, page::READER)?;
            return Ok(page::render(&orders));
        }
    }
    Ok("done".into())
}

fn read(database: &Connection, query: &str, key: i64) -> Result<Vec<Order>, Error> {
    let rows = database.execute(query, &[Value::Integer(key)])?.rows;
    let orders = rows
        .into_iter()
        .map(|row| match <[Value; 3]>::try_from(row.values) {
            Ok([Value::Integer(id), Value::Text(item), Value::Integer(price)]) => {
                Order { id, item, price }
            }
            _ => panic!("an order has three columns"),
        });
    Ok(orders.collect())
}

fn memory_bytes() -> usize {
    core::arch::wasm32::memory_size::<0>() << 16
}
