//! Derives JSON schemas from the source of serde types, with their doc comments as descriptions.
//!
//! The types belong to many crates, some at the bottom of the workspace. Deriving schemars behind a
//! feature would make the tests compile all crates a second time. Instead, this module parses the
//! type definitions and lets serde's own parser interpret the attributes. It panics on any
//! construct that it cannot describe.

use std::collections::BTreeMap;

use serde_derive_internals::ast::{Container, Data, Field, Style, Variant};
use serde_derive_internals::attr::TagType;
use serde_derive_internals::{Ctxt, Derive};
use serde_json::{Map, Value, json};
use syn::{
    Attribute, DeriveInput, Expr, GenericArgument, Item, Lit, Meta, PathArguments, Type, UseTree,
};

use crate::layout::Crate;
use crate::tidy::{files, is_test, read};

/// The source files, and the schemas that have been referred to.
pub(super) struct Schemas {
    sources: BTreeMap<String, String>,
    definitions: Map<String, Value>,
}

/// A field of a struct, under its JSON name.
pub(super) struct Property {
    pub(super) name: String,
    pub(super) description: String,
    /// The schema of the value, or of the inner type for an `Option`.
    pub(super) schema: Value,
    is_nullable: bool,
    is_required: bool,
}

/// A type's definition, and the file that contains it.
struct Definition {
    file: String,
    item: DeriveInput,
}

impl Definition {
    fn container(&self) -> Container<'_> {
        let errors = Ctxt::new();
        let private = syn::parse_quote!(__private);
        let container = Container::from_ast(&errors, &self.item, Derive::Serialize, &private);
        errors.check().expect("the compiler accepts the attributes");
        let container = container.expect("the type is a struct or an enum");
        let attributes = &container.attrs;
        assert!(
            attributes.type_into().is_none() && !attributes.transparent(),
            "{} is serialized as another type",
            self.item.ident
        );
        container
    }
}

impl Schemas {
    pub(super) fn new() -> Self {
        let sources = files("rs")
            .into_iter()
            .filter(|path| path.starts_with("crates/") && !is_test(path))
            .map(|path| (path.clone(), read(&path)))
            .collect();
        Self {
            sources,
            definitions: Map::new(),
        }
    }

    pub(super) fn into_definitions(self) -> Map<String, Value> {
        self.definitions
    }

    /// A `$ref` to a type with a path such as `coracle_why::overview::Overview`.
    pub(super) fn reference(&mut self, type_name: &str) -> Value {
        let definition = self.find_by_path(type_name);
        self.define(&definition)
    }

    /// The fields of the struct with this path.
    pub(super) fn properties_of(&mut self, type_name: &str) -> Vec<Property> {
        let definition = self.find_by_path(type_name);
        self.properties(&definition)
    }

    fn find_by_path(&self, type_name: &str) -> Definition {
        let (library, _) = type_name.split_once("::").expect("a path");
        let (_, name) = type_name.rsplit_once("::").expect("a path");
        self.find_in_crate(&Crate::named(library).name, name)
    }

    /// Resolves a name as the compiler would in `file`.
    fn find(&self, file: &str, path: &syn::Path) -> Definition {
        let name = last_name(path);
        self.find_in_file(file, &name)
            .unwrap_or_else(|| self.find_in_crate(&self.crate_of_path(file, path), &name))
    }

    /// If `path` is a type alias, returns the file that defines it and the aliased type.
    fn find_alias(&self, file: &str, path: &syn::Path) -> Option<(String, Type)> {
        let name = last_name(path);
        let owner = self.crate_of_path(file, path);
        let mut own = self.sources.iter().filter(|it| crate_of(it.0) == owner);
        let alias = format!("\npub type {name} =");
        let (file, source) = own.clone().find(|(_, source)| source.contains(&alias))?;
        // Another module of the crate may have a type of the same name.
        if own.any(|(file, _)| self.find_in_file(file, &name).is_some()) {
            return None;
        }
        let items = syn::parse_file(source).unwrap().items;
        items.into_iter().find_map(|item| match item {
            Item::Type(alias) if alias.ident == name => Some((file.clone(), *alias.ty)),
            _ => None,
        })
    }

    /// Returns the name of the crate that a path in `file` refers to.
    fn crate_of_path(&self, file: &str, path: &syn::Path) -> String {
        let first = path.segments[0].ident.to_string();
        let items = syn::parse_file(&self.sources[file]).unwrap().items;
        let imported_from = items.iter().find_map(|item| match item {
            Item::Use(item) if imports(&item.tree, &first) => match &item.tree {
                UseTree::Path(root) => Some(root.ident.to_string()),
                _ => None,
            },
            _ => None,
        });
        let root = imported_from.unwrap_or(first);
        if root.starts_with("coracle_") {
            Crate::named(&root).name.clone()
        } else {
            crate_of(file).to_owned()
        }
    }

    fn find_in_crate(&self, owner: &str, name: &str) -> Definition {
        let mut found: Vec<Definition> = self
            .sources
            .keys()
            .filter(|file| crate_of(file) == owner)
            .filter_map(|file| self.find_in_file(file, name))
            .collect();
        assert_eq!(found.len(), 1, "serde types {name} in the crate {owner}");
        found.remove(0)
    }

    fn find_in_file(&self, file: &str, name: &str) -> Option<Definition> {
        let source = &self.sources[file];
        // Parsing every file of a crate would take seconds.
        if !source.contains(&format!("struct {name}")) && !source.contains(&format!("enum {name}"))
        {
            return None;
        }
        let items = syn::parse_file(source).unwrap().items;
        let item = items
            .into_iter()
            .filter_map(|item| match item {
                Item::Struct(item) => Some(DeriveInput::from(item)),
                Item::Enum(item) => Some(DeriveInput::from(item)),
                _ => None,
            })
            .find(|item| item.ident == name && derives_serialize(&item.attrs))?;
        let file = file.to_owned();
        Some(Definition { file, item })
    }

    /// Adds a type's schema and returns a `$ref` to it. Types from crates other than `routes` are
    /// prefixed with the crate's name, because several crates have a `Status` or a `Role`.
    fn define(&mut self, definition: &Definition) -> Value {
        let name = match crate_of(&definition.file) {
            "routes" => definition.item.ident.to_string(),
            other => format!("{other}.{}", definition.item.ident),
        };
        if !self.definitions.contains_key(&name) {
            let schema = self.schema_of_definition(definition);
            self.definitions.insert(name.clone(), schema);
        }
        json!({ "$ref": format!("#/components/schemas/{name}") })
    }

    fn schema_of_definition(&mut self, definition: &Definition) -> Value {
        let container = definition.container();
        let file = &definition.file;
        let mut schema = match &container.data {
            Data::Struct(Style::Struct, _) => object(self.properties(definition)),
            Data::Struct(Style::Newtype, fields) => self.schema(file, fields[0].ty),
            Data::Struct(..) => panic!("{} has no named fields", container.ident),
            Data::Enum(variants) => {
                let tag = container.attrs.tag();
                let variants = variants.iter().map(|it| self.variant(file, it, tag));
                json!({"oneOf": variants.collect::<Vec<_>>()})
            }
        };
        if container.attrs.deny_unknown_fields() {
            schema["additionalProperties"] = false.into();
        }
        described(schema, &documentation(&definition.item.attrs))
    }

    fn variant(&mut self, file: &str, variant: &Variant<'_>, tag: &TagType) -> Value {
        let name = &variant.attrs.name().serialize_name().value;
        let contents = match variant.style {
            Style::Unit => None,
            Style::Newtype => Some(self.schema(file, variant.fields[0].ty)),
            Style::Struct => Some(object(self.fields(file, &variant.fields))),
            Style::Tuple => panic!("{name} has several unnamed fields"),
        };
        let schema = match (tag, contents) {
            (TagType::External, None) => json!({"type": "string", "const": name}),
            (TagType::External, Some(contents)) => {
                json!({"type": "object", "properties": {name: contents}, "required": [name]})
            }
            (TagType::None, Some(contents)) => contents,
            _ => panic!("{name} has a tag inside"),
        };
        described(schema, &documentation(&variant.original.attrs))
    }

    fn properties(&mut self, definition: &Definition) -> Vec<Property> {
        let container = definition.container();
        let Data::Struct(Style::Struct, fields) = &container.data else {
            panic!("{} has no named fields", container.ident);
        };
        let mut properties = self.fields(&definition.file, fields);
        for property in &mut properties {
            property.is_required &= container.attrs.default().is_none();
        }
        properties
    }

    fn fields(&mut self, file: &str, fields: &[Field<'_>]) -> Vec<Property> {
        let mut properties = Vec::new();
        for field in fields.iter().filter(|it| !it.attrs.skip_serializing()) {
            let attributes = &field.attrs;
            let name = attributes.name().serialize_name().value.clone();
            let optional = argument_of("Option", field.ty);
            let is_time = matches!(optional.unwrap_or(field.ty), Type::Path(it) if last_name(&it.path) == "SystemTime");
            assert!(
                attributes.serialize_with().is_some() == is_time,
                "{name} in {file} must have its own serializer exactly if it is a time"
            );
            if attributes.flatten() {
                let inner = self.find(file, path_of(field.ty));
                properties.extend(self.properties(&inner));
                continue;
            }
            let may_be_skipped = attributes.skip_serializing_if().is_some();
            properties.push(Property {
                name,
                description: documentation(&field.original.attrs),
                schema: self.schema(file, optional.unwrap_or(field.ty)),
                is_nullable: optional.is_some() && !may_be_skipped,
                is_required: optional.is_none()
                    && !may_be_skipped
                    && attributes.default().is_none(),
            });
        }
        properties
    }

    fn schema(&mut self, file: &str, of: &Type) -> Value {
        if let Type::Tuple(tuple) = of {
            let items: Vec<Value> = tuple.elems.iter().map(|it| self.schema(file, it)).collect();
            let count = items.len();
            return json!({"type": "array", "prefixItems": items, "minItems": count, "maxItems": count});
        }
        if let Type::Array(array) = of {
            return json!({"type": "array", "items": self.schema(file, &array.elem)});
        }
        if let Some(item) = argument_of("Vec", of).or_else(|| argument_of("BTreeSet", of)) {
            return json!({"type": "array", "items": self.schema(file, item)});
        }
        if let Some(value) = argument_of("BTreeMap", of) {
            return json!({"type": "object", "additionalProperties": self.schema(file, value)});
        }
        let path = path_of(of);
        match last_name(path).as_str() {
            "String" | "Uid" => json!({"type": "string"}),
            "SystemTime" => json!({"type": "string", "format": "date-time"}),
            "Ipv4Addr" => json!({"type": "string", "format": "ipv4"}),
            "Value" => json!({}),
            "SqlRow" => json!({"type": "array", "items": {}}),
            "bool" => json!({"type": "boolean"}),
            "f64" => json!({"type": "number"}),
            "i32" | "i64" => json!({"type": "integer"}),
            "u8" | "u16" | "u32" | "u64" | "usize" => json!({"type": "integer", "minimum": 0}),
            _ => match self.find_alias(file, path) {
                Some((file, aliased)) => self.schema(&file, &aliased),
                None => self.define(&self.find(file, path)),
            },
        }
    }
}

fn object(properties: Vec<Property>) -> Value {
    let mut object = json!({"type": "object", "properties": {}});
    let mut required = Vec::new();
    for property in properties {
        let mut schema = property.schema;
        if property.is_nullable {
            match schema.get_mut("type") {
                Some(name) => *name = json!([name, "null"]),
                None => schema = json!({"oneOf": [schema, {"type": "null"}]}),
            }
        }
        object["properties"][&property.name] = described(schema, &property.description);
        if property.is_required {
            required.push(property.name);
        }
    }
    if !required.is_empty() {
        object["required"] = required.into();
    }
    object
}

fn described(mut schema: Value, description: &str) -> Value {
    if !description.is_empty() {
        schema["description"] = description.into();
    }
    schema
}

fn last_name(path: &syn::Path) -> String {
    path.segments.last().unwrap().ident.to_string()
}

fn path_of(of: &Type) -> &syn::Path {
    match of {
        Type::Path(named) => &named.path,
        _ => panic!("a field's type is neither a path nor a tuple"),
    }
}

/// The last type argument of a generic type with this name: the `T` of `Option<T>`.
fn argument_of<'a>(generic: &str, of: &'a Type) -> Option<&'a Type> {
    let Type::Path(named) = of else { return None };
    let segment = named
        .path
        .segments
        .last()
        .filter(|it| it.ident == generic)?;
    let PathArguments::AngleBracketed(arguments) = &segment.arguments else {
        return None;
    };
    match arguments.args.last()? {
        GenericArgument::Type(argument) => Some(argument),
        _ => None,
    }
}

fn imports(tree: &UseTree, name: &str) -> bool {
    match tree {
        UseTree::Path(path) => imports(&path.tree, name),
        UseTree::Group(group) => group.items.iter().any(|tree| imports(tree, name)),
        UseTree::Name(leaf) => leaf.ident == name,
        UseTree::Rename(_) | UseTree::Glob(_) => false,
    }
}

fn derives_serialize(attributes: &[Attribute]) -> bool {
    attributes
        .iter()
        .filter_map(|attribute| attribute.meta.require_list().ok())
        .any(|list| list.path.is_ident("derive") && list.tokens.to_string().contains("Serialize"))
}

/// The name of the crate that contains a file, such as `key-value`.
fn crate_of(file: &str) -> &'static str {
    &Crate::containing(file)
        .expect("the file is in a crate")
        .name
}

fn documentation(attributes: &[Attribute]) -> String {
    let mut comment = String::new();
    for attribute in attributes.iter().filter(|it| it.path().is_ident("doc")) {
        if let Meta::NameValue(doc) = &attribute.meta
            && let Expr::Lit(text) = &doc.value
            && let Lit::Str(line) = &text.lit
        {
            comment.extend([&line.value(), "\n"]);
        }
    }
    markdown(&comment)
}

/// Converts a doc comment for readers who do not use Rust, by removing examples, intra-doc links
/// and line breaks.
pub(super) fn markdown(comment: &str) -> String {
    let prose = comment.split("```").next().unwrap_or_default();
    let lines: Vec<&str> = prose.trim().lines().map(str::trim).collect();
    let paragraphs: Vec<String> = lines
        .split(|line| line.is_empty())
        .map(|lines| lines.join(" "))
        .collect();
    let mut text = paragraphs.join("\n\n").replace("`None`", "`null`");
    while let Some(start) = text.find("`](") {
        let end = start + text[start..].find(')').expect("a link is closed");
        text.replace_range(start + "`]".len()..=end, "");
    }
    text.replace("[`", "`").replace("`]", "`")
}
