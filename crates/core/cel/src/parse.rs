//! Parses tokens into a syntax tree of limited height. Macros are still plain calls at this stage.
//!
//! The parser stops at the first error and reports it in the words of cel-go's generated parser.

use crate::error::Issue;
use crate::lex::{Class, Token, tokens};
use crate::node::Literal;
use crate::value::Val;

/// The maximum height of a tree, so that the recursive passes fit on a thread's stack. A chain of
/// `&&` or `||` counts as one level.
pub(crate) const HEIGHT_MAX: usize = 100;
/// The maximum length of an expression in code points, as in cel-go.
const LENGTH_MAX: usize = 100_000;

const RESERVED: [&str; 21] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "namespace",
    "null",
    "package",
    "return",
    "true",
    "var",
    "void",
    "while",
];

pub(crate) fn is_reserved(word: &str) -> bool {
    RESERVED.contains(&word)
}

/// Whether a string is a valid variable name.
pub fn is_identifier(text: &str) -> bool {
    text.starts_with(|c: char| !c.is_ascii_digit())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && !is_reserved(text)
}

#[derive(Debug)]
pub(crate) struct Expr<'s> {
    pub(crate) form: Form<'s>,
    pub(crate) operands: Vec<Expr<'s>>,
    /// The byte offset that errors point to.
    pub(crate) at: usize,
    pub(crate) height: usize,
}

/// The kind of an expression, and the meaning of its operands.
#[derive(Debug)]
pub(crate) enum Form<'s> {
    Literal(Literal),
    Identifier(&'s str),
    /// `operand.field`
    Select(&'s str),
    /// `operand.?field`
    OptionalSelect(&'s str),
    /// A function or operator call. Operators use cel-go's names, such as `_+_`.
    Call(&'s str),
    /// A call whose first operand is the receiver.
    Method(&'s str),
    /// A list. Each flag says whether an item has `?` before it.
    List(Vec<bool>),
    /// A map: keys and values alternate, with one flag for each pair.
    Map(Vec<bool>),
    /// An object of the named type, laid out like a map whose keys are identifiers.
    Object(String, Vec<bool>),
}

impl Expr<'_> {
    /// Returns the dotted name, such as `a.b.c`, if the expression consists only of names.
    pub(crate) fn qualified_name(&self) -> Option<String> {
        match self.form {
            Form::Identifier(name) => Some(name.to_owned()),
            Form::Select(field) => Some(self.operands[0].qualified_name()? + "." + field),
            _ => None,
        }
    }
}

pub(crate) fn parse(source: &str) -> Parsed<'_> {
    let length = source.chars().count();
    if length > LENGTH_MAX {
        let message =
            format!("expression code point size exceeds limit: size: {length}, limit {LENGTH_MAX}");
        return Err(Issue { at: None, message });
    }
    let mut parser = Parser {
        tokens: tokens(source)?,
        next: 0,
        depth: 0,
    };
    let expr = parser.expression()?;
    match parser.peek(0).class {
        Class::End => Ok(expr),
        _ => Err(parser.unexpected("<EOF>", parser.peek(1).class == Class::End)),
    }
}

type Parsed<'s> = Result<Expr<'s>, Issue>;

struct Parser<'s> {
    tokens: Vec<Token<'s>>,
    next: usize,
    depth: usize,
}

fn too_deep() -> Issue {
    Issue {
        at: None,
        message: format!("expression recursion limit exceeded: {HEIGHT_MAX}"),
    }
}

fn node<'s>(form: Form<'s>, at: usize, operands: Vec<Expr<'s>>) -> Parsed<'s> {
    let height = 1 + operands
        .iter()
        .map(|operand| operand.height)
        .max()
        .unwrap_or(0);
    if height > HEIGHT_MAX {
        Err(too_deep())
    } else {
        Ok(Expr {
            form,
            operands,
            at,
            height,
        })
    }
}

/// The precedence and the function of a binary operator.
fn operator(text: &str) -> Option<(u8, &'static str)> {
    Some(match text {
        "||" => (1, "_||_"),
        "&&" => (2, "_&&_"),
        "==" => (3, "_==_"),
        "!=" => (3, "_!=_"),
        "<" => (3, "_<_"),
        "<=" => (3, "_<=_"),
        ">" => (3, "_>_"),
        ">=" => (3, "_>=_"),
        "in" => (3, "@in"),
        "+" => (4, "_+_"),
        "-" => (4, "_-_"),
        "*" => (5, "_*_"),
        "/" => (5, "_/_"),
        "%" => (5, "_%_"),
        _ => return None,
    })
}

fn starts_expression(token: &Token<'_>) -> bool {
    !matches!(token.class, Class::Symbol | Class::End)
        || matches!(
            token.text,
            "[" | "{" | "(" | "." | "-" | "!" | "true" | "false" | "null"
        )
}

impl<'s> Parser<'s> {
    fn peek(&self, ahead: usize) -> &Token<'s> {
        &self.tokens[(self.next + ahead).min(self.tokens.len() - 1)]
    }

    fn take(&mut self, symbol: &str) -> bool {
        let found = self.peek(0).text == symbol;
        self.next += usize::from(found);
        found
    }

    fn unexpected(&self, expected: &str, is_extraneous: bool) -> Issue {
        let Token { text, at, .. } = self.peek(0);
        let word = if is_extraneous {
            "extraneous"
        } else {
            "mismatched"
        };
        Issue::new(
            *at,
            format!("Syntax error: {word} input '{text}' expecting {expected}"),
        )
    }

    fn expect(&mut self, symbol: &str) -> Result<(), Issue> {
        if self.take(symbol) {
            Ok(())
        } else if self.peek(0).class == Class::End && symbol != ":" {
            Err(Issue::new(
                self.peek(0).at,
                format!("Syntax error: missing '{symbol}' at '<EOF>'"),
            ))
        } else {
            Err(self.unexpected(&format!("'{symbol}'"), self.peek(1).text == symbol))
        }
    }

    fn no_expression(&self) -> Issue {
        let before = |back: usize| self.next.checked_sub(back).map(|index| &self.tokens[index]);
        let symbols = match before(1).map(|token| token.text) {
            Some("[") => "'[', ']', '{', '(', '.', ',', '-', '!', '?'",
            Some("{") => "'[', '{', '}', '(', '.', ',', '-', '!', '?'",
            Some("(") if before(2).is_some_and(|token| token.class == Class::Identifier) => {
                "'[', '{', '(', ')', '.', '-', '!'"
            }
            _ => "'[', '{', '(', '.', '-', '!'",
        };
        let expected = format!(
            "{{{symbols}, 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}}"
        );
        self.unexpected(&expected, starts_expression(self.peek(1)))
    }

    fn expression(&mut self) -> Parsed<'s> {
        let condition = self.binary(1)?;
        let at = self.peek(0).at;
        if !self.take("?") {
            return Ok(condition);
        }
        self.depth += 1;
        let then = self.binary(1)?;
        self.expect(":")?;
        let otherwise = self.expression()?;
        self.depth -= 1;
        node(Form::Call("_?_:_"), at, vec![condition, then, otherwise])
    }

    /// Parses binary operators by precedence. Every cycle in the grammar passes through here, so
    /// this function also limits the parser's recursion.
    fn binary(&mut self, precedence_min: u8) -> Parsed<'s> {
        self.depth += 1;
        if self.depth > HEIGHT_MAX {
            return Err(too_deep());
        }
        let mut left = self.unary()?;
        while let Some((precedence, name)) =
            operator(self.peek(0).text).filter(|(found, _)| *found >= precedence_min)
        {
            let Token { text, at, .. } = *self.peek(0);
            let mut operands = vec![left];
            // Collect a chain of `&&` or `||` into one node, so that its length does not add
            // height.
            while (operands.len() == 1 || precedence <= 2) && self.take(text) {
                operands.push(self.binary(precedence + 1)?);
            }
            left = node(Form::Call(name), at, operands)?;
        }
        self.depth -= 1;
        Ok(left)
    }

    fn unary(&mut self) -> Parsed<'s> {
        let Token { text, at, .. } = *self.peek(0);
        // A minus before a number belongs to the literal. Otherwise, `i64::MIN` could not be
        // written.
        let is_operator = text == "!"
            || (text == "-" && !matches!(self.peek(1).class, Class::Int | Class::Double));
        // Repeated operators cancel out in pairs.
        let mut is_odd = false;
        while is_operator && self.take(text) {
            is_odd = !is_odd;
        }
        let mut expr = self.primary()?;
        while matches!(self.peek(0).text, "." | "[" | "{") {
            expr = self.suffix(expr)?;
        }
        if is_odd {
            node(
                Form::Call(if text == "!" { "!_" } else { "-_" }),
                at,
                vec![expr],
            )
        } else {
            Ok(expr)
        }
    }

    fn suffix(&mut self, operand: Expr<'s>) -> Parsed<'s> {
        let Token { text, at, .. } = *self.peek(0);
        if text == "{" {
            let name = operand
                .qualified_name()
                .ok_or_else(|| self.unexpected("<EOF>", false))?;
            return self.aggregate(Some(name));
        }
        self.next += 1;
        let is_optional = self.take("?");
        if text == "[" {
            let index = self.expression()?;
            self.expect("]")?;
            return node(
                Form::Call(if is_optional { "_[?_]" } else { "_[_]" }),
                at,
                vec![operand, index],
            );
        }
        let name = self.name_after_dot()?;
        match self.peek(0).text {
            _ if is_optional => node(Form::OptionalSelect(name), at, vec![operand]),
            "(" => self.arguments(Form::Method(name), vec![operand]),
            _ => node(Form::Select(name), at, vec![operand]),
        }
    }

    fn name_after_dot(&mut self) -> Result<&'s str, Issue> {
        let Token {
            ref class,
            text,
            at,
        } = *self.peek(0);
        if *class != Class::Identifier {
            let text = if *class == Class::End { "" } else { text };
            return Err(Issue::new(
                at,
                format!("Syntax error: no viable alternative at input '.{text}'"),
            ));
        }
        self.next += 1;
        Ok(text)
    }

    fn arguments(&mut self, form: Form<'s>, mut operands: Vec<Expr<'s>>) -> Parsed<'s> {
        let at = self.peek(0).at;
        self.next += 1;
        let mut has_more = self.peek(0).text != ")";
        while has_more {
            operands.push(self.expression()?);
            has_more = self.take(",");
        }
        self.expect(")")?;
        node(form, at, operands)
    }

    /// Parses a list, a map, or an object of the named type.
    fn aggregate(&mut self, type_name: Option<String>) -> Parsed<'s> {
        let Token { text: open, at, .. } = *self.peek(0);
        let close = if open == "[" { "]" } else { "}" };
        self.next += 1;
        let mut operands = Vec::new();
        let mut optional = Vec::new();
        let mut has_more = !self.take(",");
        while has_more && self.peek(0).text != close {
            optional.push(self.take("?"));
            if open == "{" {
                operands.push(if type_name.is_some() {
                    self.field_name()
                } else {
                    self.expression()
                }?);
                self.expect(":")?;
            }
            operands.push(self.expression()?);
            has_more = self.take(",");
        }
        self.expect(close)?;
        let form = match type_name {
            Some(name) => Form::Object(name, optional),
            None if open == "{" => Form::Map(optional),
            None => Form::List(optional),
        };
        node(form, at, operands)
    }

    fn field_name(&mut self) -> Parsed<'s> {
        let Token {
            class: Class::Identifier,
            text,
            ..
        } = *self.peek(0)
        else {
            return Err(self.unexpected("{'}', ',', '?', IDENTIFIER, ESC_IDENTIFIER}", false));
        };
        self.next += 1;
        node(Form::Identifier(text), self.peek(0).at, Vec::new())
    }

    fn primary(&mut self) -> Parsed<'s> {
        let Token { text, at, .. } = *self.peek(0);
        if self.take("(") {
            let inner = self.expression()?;
            return self.expect(")").and(Ok(inner));
        }
        if matches!(text, "[" | "{") {
            return self.aggregate(None);
        }
        if !self.take(".") && self.peek(0).class != Class::Identifier {
            return node(Form::Literal(self.literal()?), at, Vec::new());
        }
        match self.name_after_dot()? {
            name if is_reserved(name) => {
                Err(Issue::new(at, format!("reserved identifier: {name}")))
            }
            name if self.peek(0).text == "(" => self.arguments(Form::Call(name), Vec::new()),
            name => node(Form::Identifier(name), at, Vec::new()),
        }
    }

    fn literal(&mut self) -> Result<Literal, Issue> {
        let at = self.peek(0).at;
        let sign: i8 = if matches!(self.peek(1).class, Class::Int | Class::Double) && self.take("-")
        {
            -1
        } else {
            1
        };
        let Token { class, text, .. } = self.peek(0);
        let digits = text.trim_end_matches(['u', 'U']);
        let magnitude = || {
            digits
                .strip_prefix("0x")
                .map_or_else(|| digits.parse(), |hex| u64::from_str_radix(hex, 16))
                .ok()
        };
        let number = |value: Option<Val<'static>>, of: &str| {
            value
                .map(Literal::Scalar)
                .ok_or_else(|| Issue::new(at, format!("invalid {of} literal")))
        };
        let literal = match (class, *text) {
            (Class::String(value), _) => Literal::String(value.as_str().into()),
            (Class::Bytes(value), _) => Literal::Bytes(value.as_slice().into()),
            (Class::Uint, _) => number(magnitude().map(Val::Uint), "uint")?,
            (Class::Int, _) => {
                let value = magnitude()
                    .and_then(|value| i64::try_from(i128::from(value) * i128::from(sign)).ok());
                number(value.map(Val::Int), "int")?
            }
            (Class::Double, _) => {
                let value = text.parse::<f64>().ok().filter(|value| value.is_finite());
                number(
                    value.map(|value| Val::Double(value * f64::from(sign))),
                    "double",
                )?
            }
            (_, "true" | "false") => Literal::Scalar(Val::Bool(*text == "true")),
            (_, "null") => Literal::Scalar(Val::Null),
            _ => return Err(self.no_expression()),
        };
        self.next += 1;
        Ok(literal)
    }
}
