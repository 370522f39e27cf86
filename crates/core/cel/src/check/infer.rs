//! Infers type parameters by unification. `dyn` unifies with every type.
//!
//! Each call in an expression can double the size of a type, so the number of steps and the depth
//! are limited.

use std::mem::discriminant;

use crate::Type;
use crate::types::Kind;

/// The maximum number of steps per expression, which is forty per character of the longest
/// expression.
const STEPS_MAX: usize = 4_000_000;
/// The maximum number of steps for resolving one type, which limits its size and depth.
const PARTS_MAX: usize = 128;

#[derive(Default)]
pub(super) struct Inference {
    bound: Vec<Option<Type>>,
    /// The previous values of the parameters that the current attempt changed.
    undo: Vec<(usize, Option<Type>)>,
    steps: usize,
}

/// Whether `a` is at least as general as `b`.
fn is_as_general(a: &Type, b: &Type) -> bool {
    match a.kind {
        Kind::Dyn | Kind::Parameter(_) => true,
        _ if a.arguments().is_empty() => a == b,
        _ => {
            is_same_container(a, b)
                && a.arguments()
                    .iter()
                    .zip(b.arguments())
                    .all(|(a, b)| is_as_general(a, b))
        }
    }
}

fn is_same_container(a: &Type, b: &Type) -> bool {
    discriminant(&a.kind) == discriminant(&b.kind) && !a.arguments().is_empty()
}

fn mentions(of: &Type, parameter: usize) -> bool {
    of.kind == Kind::Parameter(parameter)
        || of
            .arguments()
            .iter()
            .any(|argument| mentions(argument, parameter))
}

/// Returns the type with its parameters renumbered to start at `first`.
pub(super) fn instantiate(of: &Type, first: usize) -> Type {
    match of.kind {
        Kind::Parameter(index) => Type::new(Kind::Parameter(first + index)),
        _ => of.with_arguments(&mut |argument| instantiate(argument, first)),
    }
}

fn erase(of: &Type) -> Type {
    if matches!(of.kind, Kind::Parameter(_)) {
        Type::DYN
    } else {
        of.with_arguments(&mut erase)
    }
}

impl Inference {
    pub(super) fn is_exhausted(&self) -> bool {
        self.steps > STEPS_MAX
    }

    fn step(&mut self, parts: usize) -> bool {
        // An oversized type exhausts the whole budget, which fails the compilation.
        self.steps = if parts > PARTS_MAX {
            STEPS_MAX
        } else {
            self.steps
        } + 1;
        !self.is_exhausted()
    }

    /// Allocates `count` type parameters and returns the index of the first.
    pub(super) fn reserve(&mut self, count: usize) -> usize {
        self.bound.resize(self.bound.len() + count, None);
        self.bound.len() - count
    }

    pub(super) fn fresh(&mut self) -> Type {
        Type::new(Kind::Parameter(self.reserve(1)))
    }

    /// Whether every actual type unifies with its expected type. On failure, all parameters are
    /// rolled back.
    pub(super) fn all_fit(&mut self, pairs: &mut dyn Iterator<Item = (&Type, Type)>) -> bool {
        self.undo.clear();
        for (actual, expected) in pairs {
            if !self.unify(actual, &expected, 0) {
                while let Some((index, earlier)) = self.undo.pop() {
                    self.bound[index] = earlier;
                }
                return false;
            }
        }
        true
    }

    pub(super) fn fits(&mut self, actual: &Type, expected: &Type) -> bool {
        self.all_fit(&mut std::iter::once((actual, expected.clone())))
    }

    /// Returns a type that covers both `a` and `b`.
    pub(super) fn join(&mut self, a: Type, b: &Type) -> Type {
        if !self.fits(&a, b) {
            Type::DYN
        } else if is_as_general(&a, b) {
            a
        } else {
            b.clone()
        }
    }

    fn unify(&mut self, a: &Type, b: &Type, depth: usize) -> bool {
        if !self.step(depth) {
            return false;
        }
        match (&a.kind, &b.kind) {
            (_, Kind::Parameter(index)) => self.bind(*index, a, depth + 1),
            (Kind::Parameter(index), _) => self.bind(*index, b, depth + 1),
            (Kind::Dyn | Kind::Error, _) | (_, Kind::Dyn | Kind::Error) => true,
            (Kind::Null, other) | (other, Kind::Null) => {
                matches!(
                    other,
                    Kind::Null
                        | Kind::Object(_)
                        | Kind::Opaque(_)
                        | Kind::Optional(_)
                        | Kind::Duration
                        | Kind::Timestamp
                )
            }
            _ if is_same_container(a, b) => a
                .arguments()
                .iter()
                .zip(b.arguments())
                .all(|(a, b)| self.unify(a, b, depth + 1)),
            _ => a == b,
        }
    }

    fn bind(&mut self, index: usize, to: &Type, depth: usize) -> bool {
        // A bound parameter is only rebound to a more general type.
        if let Some(earlier) = self.bound[index].clone() {
            let fits = self.unify(to, &earlier, depth);
            if !fits || !is_as_general(to, &earlier) {
                return fits;
            }
        }
        let to = self.resolve(to);
        // Occurs check: a parameter may equal itself, but must not contain itself.
        if mentions(&to, index) {
            return to.arguments().is_empty();
        }
        self.undo.push((index, self.bound[index].replace(to)));
        true
    }

    /// Substitutes all known parameters in a type.
    pub(super) fn resolve(&mut self, of: &Type) -> Type {
        self.resolve_since(of, self.steps)
    }

    fn resolve_since(&mut self, of: &Type, start: usize) -> Type {
        if self.is_exhausted() || !self.step(self.steps - start) {
            return Type::ERROR;
        }
        match of.kind {
            Kind::Parameter(index) => self.bound[index]
                .clone()
                .map_or_else(|| of.clone(), |to| self.resolve_since(&to, start)),
            _ => of.with_arguments(&mut |argument| self.resolve_since(argument, start)),
        }
    }

    /// Resolves a type and replaces any parameters that are still unknown with `dyn`.
    pub(super) fn finish(&mut self, of: &Type) -> Type {
        erase(&self.resolve(of))
    }
}
