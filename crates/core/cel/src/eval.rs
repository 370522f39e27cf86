//! Evaluates a checked tree over borrowed inputs.

use std::cell::Cell;
use std::fmt;

use bumpalo::Bump;
use serde_json::Value;

use crate::compare::position;
use crate::cost::Cost;
use crate::library::{Function, authorizer, lists};
use crate::meter::{BYTES_PER_STEP, Fault, Meter, NO_OVERLOAD, Outcome, fault};
use crate::node::{Access, Aggregate, Comprehension, Macro, Node, Select};
use crate::parse::HEIGHT_MAX;
use crate::types::Kind;
use crate::value::{Map, Val};
use crate::{Error, Input, Program, Type, Variable};

/// The memory for the values that an [`Activation`] builds. It does not allocate until the first
/// value.
#[derive(Debug, Default)]
pub struct Arena(Bump);

/// Inputs and policy variables that several programs share. Each variable is evaluated once, when a
/// program first reads it.
pub struct Activation<'a> {
    meter: Meter<'a>,
    inputs: &'a [Input<'a>],
    variables: &'a [Variable],
    values: Vec<Cell<Option<Outcome<'a>>>>,
    /// The caller's remaining budget, or `None` once a program has exceeded it.
    budget: Cell<Option<u64>>,
    /// The total tree height of the variables that are currently being evaluated.
    height: Cell<usize>,
}

impl fmt::Debug for Activation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Activation")
            .field("inputs", &self.inputs)
            .finish_non_exhaustive()
    }
}

/// The variables of the enclosing macros, as a linked list on the stack.
struct Scope<'s, 'a> {
    program: &'a Program,
    local: Val<'a>,
    outer: Option<&'s Scope<'s, 'a>>,
}

impl<'a> Scope<'_, 'a> {
    fn with(&self, local: Val<'a>) -> Scope<'_, 'a> {
        Scope {
            program: self.program,
            local,
            outer: Some(self),
        }
    }

    fn local(&self, index: usize) -> Val<'a> {
        (0..index)
            .fold(self, |scope, _| scope.outer.unwrap_or(scope))
            .local
    }
}

fn to_bool(outcome: Outcome<'_>) -> Outcome<'_, bool> {
    match outcome? {
        Val::Bool(value) => Ok(value),
        _ => Err(NO_OVERLOAD),
    }
}

/// Evaluates `||` or `&&` over `count` terms. A term that decides the result overrides an error in
/// any other term.
fn decide<'a>(
    deciding: bool,
    count: usize,
    mut term: impl FnMut(usize) -> Outcome<'a>,
) -> Outcome<'a> {
    let mut failure = None;
    for index in 0..count {
        match to_bool(term(index)) {
            Ok(value) if value == deciding => return Ok(Val::Bool(deciding)),
            Ok(_) => {}
            // A later term cannot override an exceeded limit.
            Err(Fault::Limit) => return Err(Fault::Limit),
            Err(fault) => failure = failure.or(Some(fault)),
        }
    }
    failure.map_or(Ok(Val::Bool(!deciding)), Err)
}

impl<'a> Activation<'a> {
    /// Creates an activation. `inputs` and `variables` must be in the order in which the
    /// [`Env`](crate::Env) declared them.
    pub fn new(arena: &'a Arena, inputs: &'a [Input<'a>], variables: &'a [Variable]) -> Self {
        let values = vec![Cell::new(None); variables.len()];
        Self {
            meter: Meter::new(&arena.0),
            inputs,
            variables,
            values,
            budget: Cell::new(None),
            height: Cell::new(0),
        }
    }

    /// Like [`Program::eval`]. Variables that are evaluated for the first time are also charged to
    /// the budget.
    pub fn eval(&self, program: &'a Program, budget: &mut u64) -> Result<Value, Error> {
        self.budget.set(Some(*budget));
        let (result, cost) = self.meter.measure(|| match self.start(program)? {
            Val::Bool(value) => Ok(Value::Bool(value)),
            value => value.to_json(&self.meter, None, 0),
        });
        // Charge before looking at the result, because a failed evaluation also costs budget.
        let rest = self.spend(cost);
        *budget = rest.unwrap_or(0);
        rest.ok_or(Error::OutOfBudget)?;
        result.map_err(|fault| match fault {
            Fault::Failed(message) => Error::Failed(message.to_owned()),
            Fault::NoOverload => Error::NoOverload,
            Fault::Limit => Error::CostLimit,
        })
    }

    fn spend(&self, cost: u64) -> Option<u64> {
        self.budget.set(
            self.budget
                .get()
                .and_then(|budget| budget.checked_sub(cost)),
        );
        self.budget.get()
    }

    fn start(&self, program: &'a Program) -> Outcome<'a> {
        self.run(
            &program.root,
            &Scope {
                program,
                local: Val::Null,
                outer: None,
            },
        )
    }

    fn run(&self, node: &'a Node, scope: &Scope<'_, 'a>) -> Outcome<'a> {
        let m = &self.meter;
        m.work(1)?;
        match node {
            Node::Literal(literal) => Ok(literal.value()),
            Node::Input(index) => self.input(*index, &scope.program.inputs[*index].of),
            Node::Local(index) => m.charge(1).map(|()| scope.local(*index)),
            Node::Composed(index) => self.variable(*index),
            Node::Select(select) => self.select(select, self.run(&select.operand, scope)?),
            Node::Call(function, cost, operands) => self.call(function, *cost, operands, scope),
            Node::Logic(deciding, terms) => decide(*deciding, terms.len(), |index| {
                self.run(&terms[index], scope)
            }),
            Node::Conditional(parts) => self.run(
                &parts[if to_bool(self.run(&parts[0], scope))? {
                    1
                } else {
                    2
                }],
                scope,
            ),
            Node::Alternative(unwraps, operands) => match self.run(&operands[0], scope)? {
                Val::Optional(None) => self.run(&operands[1], scope),
                Val::Optional(Some(value)) if *unwraps => Ok(*value),
                value @ Val::Optional(_) => Ok(value),
                _ => Err(NO_OVERLOAD),
            },
            Node::OneOf(target, items) => {
                let found = position(
                    m,
                    &mut items.iter().map(|item| self.run(item, scope)),
                    self.run(target, scope)?,
                );
                found.map(|found| Val::Bool(found.is_some()))
            }
            Node::Bind(parts) => self.run(&parts[1], &scope.with(self.run(&parts[0], scope)?)),
            Node::List(list) => self.list(list, scope),
            Node::Map(map) => self.map(map, scope),
            Node::Macro(comprehension) => {
                self.comprehend(comprehension, self.run(&comprehension.range, scope)?, scope)
            }
        }
    }

    fn input(&self, index: usize, of: &'a Type) -> Outcome<'a> {
        let m = &self.meter;
        m.charge(1)?;
        match (
            self.inputs.get(index).copied().unwrap_or(Input::Absent),
            &of.kind,
        ) {
            (Input::Json(json), Kind::Optional(of)) => m.optional(Some(Val::of_json(m, json, of)?)),
            (Input::Json(json), _) => Val::of_json(m, json, of),
            (Input::Dynamic(json), _) => Val::of_json(m, json, Type::UNTYPED),
            (Input::Absent, Kind::Optional(_)) => Ok(Val::Optional(None)),
            (Input::Absent, _) => Err(Fault::Failed("no such attribute(s)")),
            (Input::Authorizer(authorizer, request), _) => {
                m.authorizer.set(Some(authorizer));
                authorizer::begin(m, request)
            }
        }
    }

    fn variable(&self, index: usize) -> Outcome<'a> {
        let m = &self.meter;
        m.charge(2)?;
        let Variable { name, program } = self
            .variables
            .get(index)
            .ok_or(Fault::Failed("no such attribute(s): variables"))?;
        if let Some(known) = self.values[index].get() {
            return known;
        }
        let program = program
            .as_ref()
            .map_err(|error| fault!(m, "composited variable {name:?} fails to compile: {error}"))?;
        // Variables can refer to each other, so limit their combined height to protect the stack.
        let height = self.height.get();
        if height + program.height > HEIGHT_MAX {
            return Err(Fault::Failed("variables are nested too deeply"));
        }
        self.height.set(height + program.height);
        let (outcome, cost) = m.measure(|| self.start(program));
        self.height.set(height);
        self.spend(cost).ok_or(Fault::Limit)?;
        let outcome = outcome.map_err(|fault| match fault {
            Fault::Failed(message) => fault!(
                m,
                "composited variable {name:?} fails to evaluate: {message}"
            ),
            Fault::NoOverload => fault!(
                m,
                "composited variable {name:?} fails to evaluate: {}",
                Error::NoOverload
            ),
            Fault::Limit => Fault::Limit,
        });
        // Cache failures too, so that a variable never runs twice.
        self.values[index].set(Some(outcome));
        outcome
    }

    fn select(&self, select: &'a Select, operand: Val<'a>) -> Outcome<'a> {
        let m = &self.meter;
        let field = &*select.field;
        m.work(field.len() / BYTES_PER_STEP)?;
        let found = match operand {
            Val::Map(map) | Val::Optional(Some(&Val::Map(map))) => {
                map.field(m, field, select.hint)?
            }
            _ => None,
        };
        if select.access == Access::Presence {
            return Ok(Val::Bool(found.is_some()));
        }
        m.charge(u64::from(found.is_some()))?;
        if select.access == Access::Optional || matches!(operand, Val::Optional(_)) {
            return m.optional(found);
        }
        found.ok_or_else(|| fault!(m, "no such key: {field}"))
    }

    fn call(
        &self,
        function: &Function,
        cost: Cost,
        operands: &'a [Node],
        scope: &Scope<'_, 'a>,
    ) -> Outcome<'a> {
        let mut arguments = [Val::Null; Function::ARGUMENTS_MAX];
        for (argument, operand) in arguments.iter_mut().zip(operands) {
            *argument = self.run(operand, scope)?;
        }
        let arguments = &arguments[..operands.len()];
        cost.charge(&self.meter, arguments)?;
        (function.run)(&self.meter, arguments)
    }

    /// Evaluates a list item or map value. Returns `None` if it is optional and absent.
    fn part(
        &self,
        node: &'a Node,
        is_optional: bool,
        scope: &Scope<'_, 'a>,
    ) -> Outcome<'a, Option<Val<'a>>> {
        match self.run(node, scope)? {
            value if !is_optional => Ok(Some(value)),
            Val::Optional(value) => Ok(value.copied()),
            _ => Err(Fault::Failed(
                "cannot initialize optional entry from non-optional value",
            )),
        }
    }

    fn list(&self, list: &'a Aggregate, scope: &Scope<'_, 'a>) -> Outcome<'a> {
        self.meter.charge(list.cost)?;
        let mut items = Vec::with_capacity(list.operands.len());
        for (item, is_optional) in list.operands.iter().zip(&list.optional) {
            items.extend(self.part(item, *is_optional, scope)?);
        }
        self.meter.list(&items)
    }

    fn map(&self, map: &'a Aggregate, scope: &Scope<'_, 'a>) -> Outcome<'a> {
        self.meter.charge(map.cost)?;
        let mut entries = Vec::with_capacity(map.optional.len());
        for (pair, is_optional) in map.operands.chunks(2).zip(&map.optional) {
            let key = self.run(&pair[0], scope)?;
            entries.extend(
                self.part(&pair[1], *is_optional, scope)?
                    .map(|value| (key, value)),
            );
        }
        Map::build(&self.meter, entries, &map.of).map(Val::Map)
    }

    fn comprehend(
        &self,
        of: &'a Comprehension,
        range: Val<'a>,
        scope: &Scope<'_, 'a>,
    ) -> Outcome<'a> {
        let m = &self.meter;
        m.charge(1)?;
        let (count, entries) = match (of.kind, range) {
            (Macro::OptMap | Macro::OptFlatMap, _) => return self.map_optional(of, range, scope),
            (_, Val::List(list)) => (list.len(), Vec::new()),
            (_, Val::Map(map)) => (map.len(), map.entries(m)?),
            _ => {
                return Err(fault!(
                    m,
                    "got '{}', expected iterable type",
                    range.type_name()
                ));
            }
        };
        let entry = |index: usize| match range {
            Val::List(list) => list.at(m, index).map(|item| (Val::Int(index as i64), item)),
            _ => Ok(entries[index]),
        };
        // The checker reserves two variables for every loop. A loop with one variable uses the
        // inner one.
        let step = |index: usize| {
            let (key, value) = entry(index)?;
            let outer = scope.with(key);
            let scope = outer.with(if of.has_two_variables || matches!(range, Val::List(_)) {
                value
            } else {
                key
            });
            if let Some(filter) = &of.filter
                && !to_bool(self.run(filter, &scope))?
            {
                return Ok(None);
            }
            m.charge(of.kind.cost_of_step())?;
            self.run(&of.body, &scope).map(Some)
        };
        if matches!(of.kind, Macro::All | Macro::Exists) {
            return decide(of.kind == Macro::Exists, count, |index| {
                step(index)?.ok_or(NO_OVERLOAD)
            });
        }
        let mut results = Vec::new();
        for index in 0..count {
            let Some(result) = step(index)? else { continue };
            results.push(match of.kind {
                Macro::SortBy => (result, entry(index)?.1),
                _ => (entry(index)?.0, result),
            });
        }
        finish(m, of.kind, results)
    }

    fn map_optional(
        &self,
        of: &'a Comprehension,
        optional: Val<'a>,
        scope: &Scope<'_, 'a>,
    ) -> Outcome<'a> {
        let Val::Optional(content) = optional else {
            return Err(NO_OVERLOAD);
        };
        let Some(content) = content else {
            return Ok(optional);
        };
        let result = self.run(&of.body, &scope.with(Val::Null).with(*content))?;
        if of.kind == Macro::OptMap {
            self.meter.optional(Some(result))
        } else {
            Ok(result)
        }
    }
}

/// Builds a macro's result from the keys and results of its iterations.
fn finish<'a>(m: &Meter<'a>, kind: Macro, results: Vec<(Val<'a>, Val<'a>)>) -> Outcome<'a> {
    match kind {
        Macro::ExistsOne => Ok(Val::Bool(results.len() == 1)),
        Macro::SortBy => lists::sort(m, results),
        Macro::TransformMap => Map::build(m, results, Type::UNTYPED).map(Val::Map),
        Macro::TransformMapEntry => {
            let mut entries = Vec::new();
            for (_, result) in results {
                let Val::Map(map) = result else {
                    return Err(NO_OVERLOAD);
                };
                entries.extend(map.entries(m)?);
                m.fits(size_of_val(&entries[..]))?;
            }
            // Building the map merges duplicate keys, so a smaller map reveals a duplicate.
            let count = entries.len();
            let map = Map::build(m, entries, Type::UNTYPED)?;
            if map.len() == count {
                Ok(Val::Map(map))
            } else {
                Err(Fault::Failed("insert failed: key already exists"))
            }
        }
        _ => m.list(
            &results
                .iter()
                .map(|(_, result)| *result)
                .collect::<Vec<_>>(),
        ),
    }
}
