//! The checked tree that the evaluator walks. Names have become indexes, functions are resolved,
//! and macros have their own nodes.

use std::sync::Arc;

use crate::cost::Cost;
use crate::library::Function;
use crate::value::Val;
use crate::{Pattern, Type};

#[derive(Clone, Debug)]
pub(crate) enum Literal {
    Scalar(Val<'static>),
    String(Box<str>),
    Bytes(Box<[u8]>),
    /// A string that a function uses as a regular expression.
    Pattern(Arc<Pattern>),
}

impl Literal {
    pub(crate) fn value(&self) -> Val<'_> {
        match self {
            Self::Scalar(value) => *value,
            Self::String(text) => Val::Str(text),
            Self::Bytes(bytes) => Val::Bytes(bytes),
            Self::Pattern(pattern) => Val::Pattern(pattern),
        }
    }
}

#[derive(Debug)]
pub(crate) enum Node {
    Literal(Literal),
    /// A declared variable, by its position among the inputs.
    Input(usize),
    /// A policy's `variables.name`, by its position.
    Composed(usize),
    /// A macro's variable, where 0 is the innermost.
    Local(usize),
    Select(Box<Select>),
    Call(&'static Function, Cost, Box<[Node]>),
    /// `||` if the flag is `true`, and `&&` otherwise. The flag is the value that decides the
    /// result.
    Logic(bool, Box<[Node]>),
    Conditional(Box<[Node]>),
    /// `orValue` if the flag is `true`, and `or` otherwise. The second operand is evaluated only if
    /// the first has no value.
    Alternative(bool, Box<[Node]>),
    /// `in` with a constant list, which avoids building the list at run time.
    OneOf(Box<Node>, Box<[Node]>),
    List(Box<Aggregate>),
    /// A map or an object.
    Map(Box<Aggregate>),
    /// `cel.bind`, with the variable's value and the expression in which it is visible.
    Bind(Box<[Node; 2]>),
    Macro(Box<Comprehension>),
}

impl Node {
    pub(crate) fn is_constant(&self) -> bool {
        match self {
            Self::Literal(_) => true,
            Self::List(aggregate) | Self::Map(aggregate) => aggregate.cost == 0,
            _ => false,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Select {
    pub(crate) operand: Node,
    /// The key in JSON.
    pub(crate) field: Box<str>,
    /// The field's position in the operand's static type, which saves a search.
    pub(crate) hint: usize,
    pub(crate) access: Access,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// `a.b`
    Value,
    /// `a.?b`
    Optional,
    /// `has(a.b)`
    Presence,
}

#[derive(Debug)]
pub(crate) struct Aggregate {
    /// List items, or alternating keys and values.
    pub(crate) operands: Box<[Node]>,
    /// For each item or pair: whether its value is an optional.
    pub(crate) optional: Box<[bool]>,
    /// The type of an object, otherwise `dyn`.
    pub(crate) of: Type,
    /// The cost of building the value. It is zero for a constant, which Kubernetes does not charge
    /// for.
    pub(crate) cost: u64,
}

#[derive(Debug)]
pub(crate) struct Comprehension {
    pub(crate) kind: Macro,
    pub(crate) has_two_variables: bool,
    pub(crate) range: Node,
    pub(crate) filter: Option<Node>,
    pub(crate) body: Node,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Macro {
    All,
    Exists,
    ExistsOne,
    /// `map`, `filter` and `transformList`.
    List,
    TransformMap,
    TransformMapEntry,
    SortBy,
    OptMap,
    OptFlatMap,
}
