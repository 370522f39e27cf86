//! Generates the numbers in `docs/reference/limits.md` from the constants that its rows name.
//!
//! Most of those constants are private, so their definitions are copied into a small program, which
//! rustc evaluates. `UPDATE_EXPECT=1 cargo test --workspace --test meta limits` rewrites the page.

use std::collections::BTreeMap;
use std::process::Command;

use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};
use quote::{ToTokens as _, quote};
use syn::visit::Visit;

use crate::layout::full_path;
use crate::tidy::{read, root};

const PAGE: &str = "docs/reference/limits.md";

/// The units of sizes in bytes, and those of times in milliseconds, each beginning with the largest.
const UNITS: [&[(&str, u128)]; 2] = [
    &[
        ("GiB", 1 << 30),
        ("MiB", 1 << 20),
        ("Mi", 1 << 20),
        ("KiB", 1 << 10),
        ("bytes", 1),
    ],
    &[
        ("days", 86_400_000),
        ("h", 3_600_000),
        ("hours", 3_600_000),
        ("min", 60_000),
        ("minutes", 60_000),
        ("s", 1_000),
        ("seconds", 1_000),
        ("ms", 1),
    ],
];

/// The expressions that define a file's constants, and the first number that it gives each field.
#[derive(Default)]
struct Definitions(BTreeMap<String, TokenStream>);

impl Visit<'_> for Definitions {
    fn visit_item_const(&mut self, item: &syn::ItemConst) {
        self.define(&item.ident, &item.expr);
        self.visit_expr(&item.expr);
    }

    fn visit_impl_item_const(&mut self, item: &syn::ImplItemConst) {
        self.define(&item.ident, &item.expr);
        self.visit_expr(&item.expr);
    }

    fn visit_field_value(&mut self, field: &syn::FieldValue) {
        let value = self.inlined(field.expr.to_token_stream()).to_string();
        if let syn::Member::Named(name) = &field.member
            && value.contains(|letter: char| letter.is_ascii_digit())
        {
            self.define(name, &field.expr);
        }
        self.visit_expr(&field.expr);
    }
}

impl Definitions {
    fn of_file(path: &str) -> Self {
        let source = read(path);
        let mut definitions = Self::default();
        definitions.visit_file(&syn::parse_file(&source).expect(path));
        definitions
    }

    fn define(&mut self, name: &syn::Ident, value: &syn::Expr) {
        let entry = self.0.entry(name.to_string());
        entry.or_insert_with(|| value.to_token_stream());
    }

    /// Replaces each constant in an expression by its definition.
    fn inlined(&self, expression: TokenStream) -> TokenStream {
        let group = |delimiter, inner| TokenTree::from(Group::new(delimiter, self.inlined(inner)));
        let inline = |token: TokenTree| match &token {
            TokenTree::Group(inner) => group(inner.delimiter(), inner.stream()),
            TokenTree::Ident(name) if !name.to_string().contains(char::is_lowercase) => {
                // A constant may repeat one of the same name from another module.
                let is_own =
                    |value: &&TokenStream| !value.to_string().ends_with(&format!(":: {name}"));
                match self.0.get(&name.to_string()).filter(is_own) {
                    Some(value) => group(Delimiter::Parenthesis, value.clone()),
                    None => token,
                }
            }
            _ => token,
        };
        expression.into_iter().map(inline).collect()
    }

    /// An expression for the number that has this name. A duration is in milliseconds.
    fn number(&self, name: &str) -> Option<TokenStream> {
        let value = self.inlined(self.0.get(name)?.clone());
        let text = value.to_string();
        Some(if text.contains("Duration") {
            quote!((#value).as_millis())
        } else if text.contains(".0") {
            quote!((#value) as u128)
        } else {
            value
        })
    }
}

/// Compiles and runs a program that prints these numbers.
fn evaluated(numbers: &[TokenStream]) -> Vec<u128> {
    let source = quote! {
        use std::time::Duration;
        fn main() {
            let numbers: &[u128] = &[#(#numbers),*];
            numbers.iter().for_each(|number| println!("{number}"));
        }
    };
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("limits.rs");
    // One number in a line keeps rustc's errors readable.
    std::fs::write(&file, source.to_string().replace(" , ", ",\n")).unwrap();
    let mut rustc = Command::new("rustc");
    rustc.args(["--allow=warnings", "--out-dir"]);
    let built = rustc.args([directory.path(), &file]).output().unwrap();
    let errors = String::from_utf8_lossy(&built.stderr);
    assert!(built.status.success(), "{errors}");
    let ran = Command::new(directory.path().join("limits")).output();
    let printed = String::from_utf8(ran.unwrap().stdout).unwrap();
    printed.lines().map(|line| line.parse().unwrap()).collect()
}

/// The file that the comment in a row names, and its constants there.
fn constants(row: &str) -> Option<(&str, Vec<&str>)> {
    let (_, comment) = row.strip_suffix(" --> |")?.split_once("<!-- ")?;
    let mut names = comment.split(' ');
    Some((names.next()?, names.collect()))
}

fn with_commas(number: u128) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", with_commas(number / 1000), number % 1000),
    }
}

/// Expresses a number in the unit that a cell has, or else in the largest one that divides it.
fn in_unit(number: u128, unit: &str) -> (u128, &str) {
    let is_own = |(name, _): &&(&str, u128)| *name == unit;
    let Some(units) = UNITS.iter().find(|it| it.iter().any(|it| is_own(&it))) else {
        return (number, unit);
    };
    let mut candidates = units.iter().filter(is_own).chain(*units);
    let exact = candidates.find(|(_, factor)| number.is_multiple_of(*factor));
    let (name, factor) = exact.expect("the last unit divides every number");
    (number / factor, name)
}

/// Writes numbers over those of a cell such as "256 events, 1 MiB", if it has as many.
fn filled(cell: &str, numbers: &[u128]) -> Option<String> {
    fn bare(word: &str) -> &str {
        word.trim_end_matches([',', ';'])
    }
    let old: Vec<&str> = cell.split(' ').collect();
    let mut new: Vec<String> = old.iter().map(|word| (*word).to_owned()).collect();
    let mut numbers = numbers.iter();
    for (index, word) in old.iter().enumerate() {
        if word.replace([',', ';'], "").parse::<u128>().is_err() {
            continue;
        }
        let unit = old.get(index + 1).map_or("", |next| bare(next));
        let (number, new_unit) = in_unit(*numbers.next()?, unit);
        new[index] = word.replacen(bare(word), &with_commas(number), 1);
        if new_unit != unit {
            new[index + 1] = old[index + 1].replacen(unit, new_unit, 1);
        }
    }
    numbers.next().is_none().then(|| new.join(" "))
}

#[test]
fn a_cell_gets_new_numbers_in_units_that_fit() {
    let cell = filled("256 events, 1 MiB; 60 s", &[4096, 512 << 10, 120_000]);
    assert_eq!(cell.unwrap(), "4,096 events, 512 KiB; 120 s");
    assert_eq!(filled("1 MiB", &[1, 2]), None);
    assert_eq!(filled("1 MiB, 5 s", &[1]), None);
}

#[test]
fn the_page_of_limits_is_up_to_date() {
    let page = read(PAGE);
    let mut files = BTreeMap::new();
    let mut expressions = Vec::new();
    for (file, names) in page.lines().filter_map(constants) {
        let definitions = files
            .entry(file)
            .or_insert_with(|| Definitions::of_file(&full_path(file)));
        for name in names {
            let number = definitions.number(name);
            expressions.push(number.unwrap_or_else(|| panic!("{file} has no {name}")));
        }
    }
    assert!(!expressions.is_empty(), "the page names no constants");

    let mut numbers = evaluated(&expressions).into_iter();
    let mut generated = String::new();
    for row in page.lines() {
        let mut cells: Vec<String> = row.split(" | ").map(str::to_owned).collect();
        if let Some((_, names)) = constants(row) {
            let own: Vec<u128> = numbers.by_ref().take(names.len()).collect();
            cells[1] = filled(&cells[1], &own)
                .unwrap_or_else(|| panic!("the limit needs one number for each constant: {row}"));
        }
        generated += &cells.join(" | ");
        generated.push('\n');
    }
    expect_test::expect_file![root().join(PAGE)].assert_eq(&generated);
}
