//! A WASI 0.3 service whose path `/OPERATION/COUNT` uses one of Spin's interfaces, and a Redis
//! handler. Any failure is a trap.

use wasip3::http::types::{ErrorCode, Fields, Request, Response, Scheme};

use crate::fermyon::spin2_0_0::{key_value as key_value_2, redis, variables};
use crate::spin::key_value::key_value as key_value_3;
use crate::spin::sqlite::sqlite::{Connection, Value};
use crate::wasi::keyvalue::store;

wit_bindgen::generate!({
    path: ["../../tests/web/programs/wit/keyvalue.wit", "spin.wit"],
    world: "bench:spin/guest",
    generate_all,
});
wasip3::http::service::export!(Spin);
export!(Spin);

struct Spin;

impl wasip3::exports::http::handler::Guest for Spin {
    async fn handle(request: Request) -> Result<Response, ErrorCode> {
        let path = request.get_path_with_query().unwrap_or_default();
        if let ["", operation, count] = path.split('/').collect::<Vec<_>>()[..] {
            run(operation, count.parse().unwrap()).await;
        }
        let (_, trailers) = wasip3::wit_future::new(|| Ok(None));
        Ok(Response::new(Fields::new(), None, trailers).0)
    }
}

impl exports::fermyon::spin::inbound_redis::Guest for Spin {
    /// An empty message asks for a receipt.
    fn handle_message(
        message: Vec<u8>,
    ) -> Result<(), exports::fermyon::spin::inbound_redis::Error> {
        if message.is_empty() {
            open_redis().set("receipt", b"1").unwrap();
        }
        Ok(())
    }
}

fn open_redis() -> redis::Connection {
    redis::Connection::open(&variables::get("redis").unwrap()).unwrap()
}

async fn run(operation: &str, count: usize) {
    const VALUE: [u8; 100] = [7; 100];
    const SELECT: &str = "SELECT * FROM t LIMIT ?";
    let keys = (0..count).map(|key| key.to_string());
    let limit = vec![Value::Integer(count as i64)];
    match operation {
        "variables" => (0..count).for_each(|_| drop(variables::get("redis").unwrap())),
        "set-wasi" => {
            let bucket = store::open("default").unwrap();
            keys.for_each(|key| bucket.set(&key, &VALUE).unwrap());
        }
        "set-2" => {
            let store = key_value_2::Store::open("default").unwrap();
            keys.for_each(|key| store.set(&key, &VALUE).unwrap());
        }
        "get-wasi" => {
            let bucket = store::open("default").unwrap();
            keys.for_each(|key| assert!(bucket.get(&key).unwrap().is_some()));
        }
        "get-2" => {
            let store = key_value_2::Store::open("default").unwrap();
            keys.for_each(|key| assert!(store.get(&key).unwrap().is_some()));
        }
        "get-3" => {
            let store = key_value_3::Store::open("default".into()).await.unwrap();
            for key in keys {
                assert!(store.get(key).await.unwrap().is_some());
            }
        }
        "keys-2" => {
            let store = key_value_2::Store::open("default").unwrap();
            assert_eq!(store.get_keys().unwrap().len(), count);
        }
        "keys-3" => {
            let store = key_value_3::Store::open("default".into()).await.unwrap();
            assert_eq!(store.get_keys().await.0.collect().await.len(), count);
        }
        "rows" => {
            let result = Connection::open("default").unwrap().execute(SELECT, &limit);
            assert_eq!(result.unwrap().rows.len(), count);
        }
        "rows-async" => {
            let database = Connection::open("default").unwrap();
            let (_, rows, _) = database.execute_async(SELECT.into(), limit).await.unwrap();
            assert_eq!(rows.collect().await.len(), count);
        }
        "redis" => {
            let connection = open_redis();
            keys.for_each(|key| connection.set(&key, &VALUE).unwrap());
        }
        "chain" => {
            for _ in 0..count {
                let (_, trailers) = wasip3::wit_future::new(|| Ok(None));
                let (request, _) = Request::new(Fields::new(), None, trailers, None);
                request.set_scheme(Some(&Scheme::Http)).unwrap();
                request.set_authority(Some("hello.spin.internal")).unwrap();
                request.set_path_with_query(Some("/")).unwrap();
                let response = wasip3::http::client::send(request).await.unwrap();
                let (_, read) = wasip3::wit_future::new(|| Ok(()));
                let (body, _) = Response::consume_body(response, read);
                assert_eq!(body.collect().await, coracle_bench_guests::ANSWER);
            }
        }
        _ => panic!("no such operation"),
    }
}
