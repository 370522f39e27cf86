//! The places in which a program can keep a value.

use std::error::Error;
use std::fs;

use coracle_test_guests::wasi::{config, keyvalue};

use self::fermyon::spin::sqlite::{Connection, Value};

wit_bindgen::generate!({ path: "../../examples/todo/wit" });

const FILE: &str = "/data/value";

/// Stores the value unless the place already has one, and returns what the place has then.
pub fn keep(place: &str, value: &str) -> Result<String, Box<dyn Error>> {
    match place {
        "memory" => Ok(value.to_owned()),
        "variable" => Ok(config::store::get("value")?.ok_or("no such variable")?),
        "file" => {
            if !fs::exists(FILE)? {
                fs::write(FILE, value)?;
            }
            Ok(fs::read_to_string(FILE)?)
        }
        "bucket" => {
            let bucket = keyvalue::store::open("default")?;
            if !bucket.exists("value")? {
                bucket.set("value", value.as_bytes())?;
            }
            Ok(String::from_utf8(bucket.get("value")?.unwrap_or_default())?)
        }
        "database" => {
            let database = Connection::open("default")?;
            database.execute("CREATE TABLE IF NOT EXISTS t (id PRIMARY KEY, value)", &[])?;
            let value = Value::Text(value.to_owned());
            database.execute("INSERT OR IGNORE INTO t VALUES (1, ?)", &[value])?;
            match &database.execute("SELECT value FROM t", &[])?.rows[0].values[0] {
                Value::Text(text) => Ok(text.clone()),
                other => panic!("the database has {other:?}"),
            }
        }
        _ => panic!("unknown place {place}"),
    }
}
