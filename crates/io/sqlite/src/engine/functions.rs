//! Replaces SQL functions that search a value, so that a statement can pause or stop within them.
//!
//! SQLite looks for an interruption only between instructions, and one call on large values can
//! take long. These return the same results, but keep to their statement's pace.

#![expect(unsafe_code, reason = "rusqlite lacks SQLite's conversion to text")]

use std::ffi::{CStr, c_int, c_void};
use std::sync::Arc;
use std::{ptr, slice};

use rusqlite::{Connection, ffi};

use super::context::Context;
use super::database::VALUE_BYTES_MAX;

/// The number of compared bytes between two checks of the pace.
const BYTES_PER_CHECK: usize = 1 << 20;

struct Function {
    name: &'static CStr,
    arguments: c_int,
    run: fn(&[Argument<'_>], &mut Work) -> Result<Output, Failure>,
}

static FUNCTIONS: [Function; 6] = [
    Function {
        name: c"instr",
        arguments: 2,
        run: instr,
    },
    Function {
        name: c"replace",
        arguments: 3,
        run: replace,
    },
    Function {
        name: c"ltrim",
        arguments: 2,
        run: |arguments, work| trim(arguments, &[End::Left], work),
    },
    Function {
        name: c"rtrim",
        arguments: 2,
        run: |arguments, work| trim(arguments, &[End::Right], work),
    },
    Function {
        name: c"trim",
        arguments: 2,
        run: |arguments, work| trim(arguments, &[End::Left, End::Right], work),
    },
    Function {
        name: c"unhex",
        arguments: 2,
        run: unhex,
    },
];

#[derive(Clone, Copy)]
struct Argument<'a> {
    /// The value as UTF-8, or as a blob if all arguments of `instr` are blobs. `None` for `NULL`.
    bytes: Option<&'a [u8]>,
    is_blob: bool,
}

enum Output {
    Null,
    Integer(usize),
    Text(Vec<u8>),
    Blob(Vec<u8>),
}

enum Failure {
    Interrupted,
    TooBig,
    NoMemory,
}

/// Keeps one call to its statement's pace.
struct Work {
    /// The bytes that the call has compared since it last checked the pace.
    unchecked: usize,
    should_stop: fn() -> bool,
}

fn should_statement_stop() -> bool {
    let pace = Context::with_current(|context| Arc::clone(&context.pace));
    pace.is_some_and(|pace| pace.should_stop())
}

impl Work {
    fn new(should_stop: fn() -> bool) -> Self {
        Self {
            unchecked: 0,
            should_stop,
        }
    }

    fn add(&mut self, bytes: usize) -> Result<(), Failure> {
        self.unchecked += bytes;
        if self.unchecked < BYTES_PER_CHECK {
            return Ok(());
        }
        self.unchecked = 0;
        if (self.should_stop)() {
            return Err(Failure::Interrupted);
        }
        Ok(())
    }

    fn starts_with(&mut self, text: &[u8], prefix: &[u8]) -> Result<bool, Failure> {
        if text.first() != prefix.first() {
            return Ok(false);
        }
        self.add(prefix.len())?;
        Ok(text.starts_with(prefix))
    }
}

fn is_continuation(byte: u8) -> bool {
    byte & 0xc0 == 0x80
}

/// Splits text as SQLite does, which also accepts invalid UTF-8.
fn characters(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (first, rest) = text.split_first()?;
        let following = rest.iter().take_while(|byte| is_continuation(**byte));
        let length = 1 + if *first >= 0xc0 { following.count() } else { 0 };
        text.split_off(..length)
    })
}

fn before_nul(text: &[u8]) -> &[u8] {
    text.split(|byte| *byte == 0).next().unwrap_or_default()
}

fn instr(arguments: &[Argument<'_>], work: &mut Work) -> Result<Output, Failure> {
    let (Some(text), Some(needle)) = (arguments[0].bytes, arguments[1].bytes) else {
        return Ok(Output::Null);
    };
    if needle.is_empty() {
        return Ok(Output::Integer(1));
    }
    let mut position = 0;
    for offset in 0..(text.len() + 1).saturating_sub(needle.len()) {
        if offset > 0 && !arguments[0].is_blob && is_continuation(text[offset]) {
            continue;
        }
        position += 1;
        if work.starts_with(&text[offset..], needle)? {
            return Ok(Output::Integer(position));
        }
    }
    Ok(Output::Integer(0))
}

fn replace(arguments: &[Argument<'_>], work: &mut Work) -> Result<Output, Failure> {
    let (Some(mut text), Some(pattern)) = (arguments[0].bytes, arguments[1].bytes) else {
        return Ok(Output::Null);
    };
    if matches!(pattern, [] | [0, ..]) {
        return Ok(Output::Text(text.to_vec()));
    }
    let Some(replacement) = arguments[2].bytes else {
        return Ok(Output::Null);
    };
    let mut replaced = Vec::with_capacity(text.len());
    while text.len() >= pattern.len() {
        if work.starts_with(text, pattern)? {
            replaced.extend_from_slice(replacement);
            text = &text[pattern.len()..];
        } else {
            replaced.push(text[0]);
            text = &text[1..];
        }
        if replaced.len() > VALUE_BYTES_MAX as usize {
            return Err(Failure::TooBig);
        }
    }
    replaced.extend_from_slice(text);
    Ok(Output::Text(replaced))
}

enum End {
    Left,
    Right,
}

fn trim(arguments: &[Argument<'_>], ends: &[End], work: &mut Work) -> Result<Output, Failure> {
    let (Some(mut text), Some(set)) = (arguments[0].bytes, arguments[1].bytes) else {
        return Ok(Output::Null);
    };
    let set = before_nul(set);
    for end in ends {
        while let Some(rest) = characters(set).find_map(|character| match end {
            End::Left => text.strip_prefix(character),
            End::Right => text.strip_suffix(character),
        }) {
            work.add(set.len())?;
            text = rest;
        }
    }
    Ok(Output::Text(text.to_vec()))
}

fn unhex(arguments: &[Argument<'_>], work: &mut Work) -> Result<Output, Failure> {
    let (Some(text), Some(ignored)) = (arguments[0].bytes, arguments[1].bytes) else {
        return Ok(Output::Null);
    };
    let digit = |character: &[u8]| char::from(character[0]).to_digit(16);
    let mut bytes = Vec::new();
    let mut text = characters(before_nul(text));
    while let Some(character) = text.next() {
        if let Some(high) = digit(character) {
            let Some(low) = text.next().and_then(digit) else {
                return Ok(Output::Null);
            };
            bytes.push(((high << 4) | low) as u8);
            continue;
        }
        work.add(ignored.len())?;
        if !characters(ignored).any(|other| other == character) {
            return Ok(Output::Null);
        }
    }
    Ok(Output::Blob(bytes))
}

/// Replaces the functions of a connection.
pub(super) fn install(connection: &Connection) -> rusqlite::Result<()> {
    for function in &FUNCTIONS {
        // SAFETY: the connection is open, and the function's data are static.
        let code = unsafe {
            ffi::sqlite3_create_function_v2(
                connection.handle(),
                function.name.as_ptr(),
                function.arguments,
                ffi::SQLITE_UTF8 | ffi::SQLITE_INNOCUOUS | ffi::SQLITE_DETERMINISTIC,
                ptr::from_ref(function).cast_mut().cast(),
                Some(call),
                None,
                None,
                None,
            )
        };
        if code != ffi::SQLITE_OK {
            return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None));
        }
    }
    Ok(())
}

/// # Safety
///
/// `value` must be an argument of a running call, and the result must not outlive that call.
unsafe fn argument<'a>(
    value: *mut ffi::sqlite3_value,
    is_blob: bool,
) -> Result<Argument<'a>, Failure> {
    // SAFETY: the length is asked after the conversion, so it is that of the converted bytes.
    let bytes = unsafe {
        if ffi::sqlite3_value_type(value) == ffi::SQLITE_NULL {
            None
        } else {
            let start: *const u8 = if is_blob {
                ffi::sqlite3_value_blob(value).cast()
            } else {
                ffi::sqlite3_value_text(value)
            };
            let length = ffi::sqlite3_value_bytes(value) as usize;
            match start.is_null() {
                true if is_blob && length == 0 => Some(&[][..]),
                true => return Err(Failure::NoMemory),
                false => Some(slice::from_raw_parts(start, length)),
            }
        }
    };
    Ok(Argument { bytes, is_blob })
}

unsafe extern "C" fn call(
    context: *mut ffi::sqlite3_context,
    count: c_int,
    values: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: SQLite calls this as a function that `install` created, with `count` arguments. It
    // copies a result that is marked as transient.
    unsafe {
        let function = &*ffi::sqlite3_user_data(context).cast::<Function>();
        let values = slice::from_raw_parts(values, count as usize);
        let is_blob = |value: &*mut _| ffi::sqlite3_value_type(*value) == ffi::SQLITE_BLOB;
        let as_blobs = function.name == c"instr" && values.iter().all(is_blob);
        let arguments = values.iter().map(|value| argument(*value, as_blobs));
        let arguments: Result<Vec<_>, _> = arguments.collect();
        let mut work = Work::new(should_statement_stop);
        match arguments.and_then(|arguments| (function.run)(&arguments, &mut work)) {
            Ok(Output::Null) => ffi::sqlite3_result_null(context),
            Ok(Output::Integer(number)) => ffi::sqlite3_result_int64(context, number as i64),
            Ok(Output::Text(text)) => ffi::sqlite3_result_text(
                context,
                text.as_ptr().cast(),
                text.len() as c_int,
                ffi::SQLITE_TRANSIENT(),
            ),
            Ok(Output::Blob(bytes)) => ffi::sqlite3_result_blob(
                context,
                bytes.as_ptr().cast::<c_void>(),
                bytes.len() as c_int,
                ffi::SQLITE_TRANSIENT(),
            ),
            Err(Failure::Interrupted) => {
                ffi::sqlite3_result_error_code(context, ffi::SQLITE_INTERRUPT);
            }
            Err(Failure::TooBig) => ffi::sqlite3_result_error_toobig(context),
            Err(Failure::NoMemory) => ffi::sqlite3_result_error_nomem(context),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUES: &str = "(VALUES (NULL), (''), (x''), ('a'), ('aab'), ('ba'), ('żółw ż'), ('ż'), \
        (' 4a-Ff ż'), (' -ż'), ('4'), (441), (4.5), (x'34'), (x'c5bcbc61'), (x'bc'), (x'610061'), (x'00'))";

    #[test]
    fn each_function_stops_within_a_large_value() {
        let large = vec![b'-'; BYTES_PER_CHECK];
        let arguments = [Argument {
            bytes: Some(&large),
            is_blob: false,
        }; 3];
        for function in &FUNCTIONS {
            let result = (function.run)(&arguments, &mut Work::new(|| true));
            let is_stopped = matches!(result, Err(Failure::Interrupted));
            assert!(is_stopped, "{:?}", function.name);
        }
    }

    #[test]
    fn each_function_returns_what_the_original_does() {
        super::super::initialize().unwrap();
        let original = Connection::open_in_memory().unwrap();
        let replaced = Connection::open_in_memory().unwrap();
        install(&replaced).unwrap();
        for function in &FUNCTIONS {
            let name = function.name.to_str().unwrap();
            let arguments = ["a.column1", "b.column1", "c.column1"];
            let arguments = arguments[..function.arguments as usize].join(", ");
            let call = format!("{name}({arguments})");
            let sql = format!(
                "SELECT concat_ws(' ', hex(a.column1), hex(b.column1), typeof({call}), hex({call})) \
                 FROM {VALUES} a, {VALUES} b, (VALUES (NULL), (''), ('xy')) c"
            );
            let results = |connection: &Connection| -> Vec<String> {
                let mut statement = connection.prepare(&sql).unwrap();
                let rows = statement.query_map([], |row| row.get(0)).unwrap();
                rows.map(Result::unwrap).collect()
            };
            for (ours, theirs) in results(&replaced).iter().zip(results(&original)) {
                assert_eq!(*ours, theirs, "{name}");
            }
        }
    }
}
