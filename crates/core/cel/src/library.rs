//! The function table. Each row holds a function's signatures, cost and implementation. The
//! signatures are parsed during the first compilation.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::Type;
use crate::cost::Cost;
use crate::meter::{Meter, Outcome};
use crate::types::{Kind, OPAQUE};
use crate::value::Val;

/// Defines `FUNCTIONS`. Each row is `name, signatures, cost { arguments => result, .. }`. Arguments
/// that match no pattern fail with `no such overload`.
macro_rules! functions {
    ($m:ident; $($name:literal, $signatures:expr, $cost:ident { $($arguments:pat $(if $guard:expr)? => $result:expr),* $(,)? })*) => {
        pub(super) static FUNCTIONS: &[$crate::library::Function] = &[$($crate::library::Function {
            name: $name,
            signatures: $signatures,
            cost: $crate::cost::Cost::$cost,
            run: |$m, arguments| {
                let _ = $m;
                match *arguments {
                    $($arguments $(if $guard)? => Ok($result),)*
                    _ => Err($crate::meter::NO_OVERLOAD),
                }
            },
        }),*];
    };
}

pub(crate) mod amounts;
pub(crate) mod authorizer;
pub(crate) mod convert;
pub(crate) mod formats;
pub(crate) mod lists;
mod network;
mod operators;
pub(crate) mod printf;
pub(crate) mod quantity;
mod strings;
pub(crate) mod time;
pub(crate) mod url;

#[derive(Debug)]
pub(crate) struct Function {
    pub(crate) name: &'static str,
    /// The overloads, separated by semicolons: `(int, int) bool`, or `string.(int) bool` for a
    /// method. `A` and `B` are type parameters. `T: int uint: ..` repeats an overload with each of
    /// these types as `T`, and `ordered` stands for all orderable types.
    signatures: &'static str,
    /// [`Cost::of_overload`] adapts this to each overload.
    pub(crate) cost: Cost,
    pub(crate) run: for<'a> fn(&Meter<'a>, &[Val<'a>]) -> Outcome<'a>,
}

impl Function {
    /// The largest number of arguments, including the receiver. `replace` takes this many.
    pub(crate) const ARGUMENTS_MAX: usize = 4;
}

pub(crate) struct Overload {
    pub(crate) is_method: bool,
    pub(crate) type_parameters: usize,
    /// The receiver of a method comes first.
    pub(crate) parameters: Vec<Type>,
    pub(crate) result: Type,
}

pub(crate) fn find(name: &str) -> Option<(&'static Function, &'static [Overload])> {
    static TABLE: LazyLock<BTreeMap<&str, (&Function, Vec<Overload>)>> = LazyLock::new(|| {
        let libraries = [
            amounts::FUNCTIONS,
            authorizer::FUNCTIONS,
            convert::FUNCTIONS,
            formats::FUNCTIONS,
            lists::FUNCTIONS,
            network::FUNCTIONS,
            operators::FUNCTIONS,
            strings::FUNCTIONS,
            time::FUNCTIONS,
            url::FUNCTIONS,
        ];
        let mut table = BTreeMap::new();
        for function in libraries.into_iter().flatten() {
            let earlier = table.insert(function.name, (function, overloads(function.signatures)));
            assert!(earlier.is_none(), "{} has two rows", function.name);
        }
        table
    });
    TABLE
        .get(name)
        .map(|(function, overloads)| (*function, &overloads[..]))
}

fn overloads(signatures: &str) -> Vec<Overload> {
    let mut all = Vec::new();
    for text in signatures
        .replace(
            "ordered",
            "int uint double bool string bytes duration timestamp",
        )
        .split("; ")
    {
        let (choices, text) = text
            .strip_prefix("T: ")
            .and_then(|rest| rest.split_once(": "))
            .unwrap_or(("T", text));
        for text in choices.split(' ').map(|choice| text.replace('T', choice)) {
            // Punctuation can be ignored, because each type constructor takes a fixed number of
            // arguments. The last type is the result.
            let words = || {
                text.split(|c: char| !c.is_ascii_alphabetic())
                    .filter(|word| !word.is_empty())
            };
            let mut rest = words();
            let mut parameters: Vec<Type> = std::iter::from_fn(|| read_type(&mut rest)).collect();
            let result = parameters.pop().expect("a signature has a result");
            let type_parameters = if words().any(|word| word == "A") {
                2
            } else {
                0
            };
            all.push(Overload {
                is_method: !text.starts_with('('),
                type_parameters,
                parameters,
                result,
            });
        }
    }
    all
}

fn read_type(words: &mut dyn Iterator<Item = &str>) -> Option<Type> {
    Some(Type::new(match words.next()? {
        "list" => return Some(read_type(words)?.list()),
        "map" => return Some(Type::map(read_type(words)?, read_type(words)?)),
        "optional" => return Some(read_type(words)?.optional()),
        "A" => Kind::Parameter(0),
        "B" => Kind::Parameter(1),
        "bool" => Kind::Bool,
        "bytes" => Kind::Bytes,
        "double" => Kind::Double,
        "duration" => Kind::Duration,
        "dyn" => Kind::Dyn,
        "int" => Kind::Int,
        "string" => Kind::String,
        "timestamp" => Kind::Timestamp,
        "type" => Kind::Type,
        "uint" => Kind::Uint,
        word => Kind::Opaque(
            OPAQUE
                .into_iter()
                .find(|name| name.ends_with(word))
                .expect("a signature names known types"),
        ),
    }))
}
