//! Checks the identifiers, flags and `make` targets in backticks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;
use syn::visit::{self, Visit};
use syn::{Ident, ImplItem, Item, TraitItem, Type};

use super::text::{self, Stale, pattern};
use crate::tree::Tree;

static NAME: LazyLock<Regex> = LazyLock::new(|| pattern(r"--[a-z][\w-]*|\w+(?:::\w+)*"));
static LONG: LazyLock<Regex> = LazyLock::new(|| pattern(r#"(?:long|alias)\b(?: = "([\w-]+)")?"#));
static MAKE: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?m)^(?:sudo )?make ([a-z][\w-]*)"));

/// Methods that a type can have without an `impl` block.
const DERIVED: [&str; 3] = ["clone", "default", "from"];

#[derive(Default)]
pub struct Names<'a> {
    /// Words and flags in the code and in the names of files.
    words: BTreeSet<&'a str>,
    /// Flags that clap derives, without the leading dashes.
    flags: BTreeSet<String>,
    targets: BTreeSet<&'a str>,
    /// Structs, enums and traits of the workspace. Types with the same name share their members.
    types: BTreeSet<String>,
    members: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> Names<'a> {
    pub fn of(code: &'a Tree) -> Self {
        let mut names = Names::default();
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_';
        for (file, text) in code {
            names.words.extend(file.split(is_separator));
            for word in text
                .split(|c| is_separator(c) && c != '-')
                .filter(|word| !word.is_empty())
            {
                names.words.extend(word.split('-').chain([word]));
            }
            if file.ends_with(".rs") {
                names.visit_file(&syn::parse_file(text).unwrap_or_else(|error| panic!("{file}: {error}")));
            } else if file == "Makefile" {
                let rules = text.lines().filter(|line| !line.starts_with('\t'));
                names.targets = rules
                    .filter_map(|line| line.split_once(':'))
                    .flat_map(|rule| rule.0.split(' '))
                    .collect();
            }
        }
        names
    }

    pub fn stale(&self, prose: &str) -> Stale {
        let mut stale = Stale::new();
        for span in text::spans(prose) {
            let unknown = NAME
                .find_iter(span.as_str())
                .filter(|name| !self.is_valid(name.as_str()));
            stale.extend(unknown.map(|name| (span.start() + name.start(), name.as_str().into())));
        }
        for span in text::spans(prose).chain(text::blocks(prose)) {
            let unknown = MAKE
                .captures_iter(span.as_str())
                .filter(|call| !self.targets.contains(&call[1]));
            stale.extend(unknown.map(|call| (span.start() + call.get_match().start(), call[0].into())));
        }
        stale
    }

    fn is_valid(&self, name: &str) -> bool {
        if self.words.contains(name) {
            true
        } else if let Some(flag) = name.strip_prefix("--") {
            self.flags
                .iter()
                .any(|known| known == flag || flag.ends_with('-') && known.starts_with(flag))
        } else if name.contains("::") {
            let parts: Vec<_> = name.split("::").collect();
            parts.iter().all(|part| self.has_word(part))
                && parts.windows(2).all(|pair| self.may_have(pair[0], pair[1]))
        } else {
            let is_code = name.contains(|c: char| c == '_' || c.is_uppercase())
                && name.starts_with(char::is_alphabetic);
            !is_code || self.has_word(name)
        }
    }

    /// A word that ends with an underscore is a prefix, as in `nezha_gc_*`.
    fn has_word(&self, word: &str) -> bool {
        self.words.contains(word)
            || word.ends_with('_') && self.words.iter().any(|known| known.starts_with(word))
    }

    fn may_have(&self, owner: &str, member: &str) -> bool {
        !self.types.contains(owner) || DERIVED.contains(&member) || self.members[owner].contains(member)
    }

    fn add_type<'i>(&mut self, name: &Ident, members: impl Iterator<Item = &'i Ident>) {
        self.types.insert(name.to_string());
        self.add_members(name, members);
    }

    fn add_members<'i>(&mut self, name: &Ident, members: impl Iterator<Item = &'i Ident>) {
        self.members
            .entry(name.to_string())
            .or_default()
            .extend(members.map(Ident::to_string));
    }
}

impl Visit<'_> for Names<'_> {
    fn visit_item(&mut self, item: &Item) {
        match item {
            Item::Struct(item) => {
                self.add_type(&item.ident, item.fields.iter().flat_map(|field| &field.ident))
            }
            Item::Enum(item) => {
                self.add_type(&item.ident, item.variants.iter().map(|variant| &variant.ident))
            }
            Item::Trait(item) => {
                let members = item.items.iter().filter_map(|member| match member {
                    TraitItem::Const(member) => Some(&member.ident),
                    TraitItem::Fn(member) => Some(&member.sig.ident),
                    TraitItem::Type(member) => Some(&member.ident),
                    _ => None,
                });
                self.add_type(&item.ident, members);
            }
            Item::Impl(item) => {
                let members = item.items.iter().filter_map(|member| match member {
                    ImplItem::Const(member) => Some(&member.ident),
                    ImplItem::Fn(member) => Some(&member.sig.ident),
                    ImplItem::Type(member) => Some(&member.ident),
                    _ => None,
                });
                if let Type::Path(owner) = &*item.self_ty {
                    self.add_members(&owner.path.segments.last().unwrap().ident, members);
                }
            }
            _ => {}
        }
        visit::visit_item(self, item);
    }

    fn visit_field(&mut self, field: &syn::Field) {
        let lists = field
            .attrs
            .iter()
            .filter_map(|attribute| attribute.meta.require_list().ok());
        for list in lists.filter(|list| list.path.is_ident("arg")) {
            for flag in LONG.captures_iter(&list.tokens.to_string()) {
                let derived = field
                    .ident
                    .as_ref()
                    .map(|name| name.to_string().replace('_', "-"));
                self.flags
                    .extend(flag.get(1).map(|name| name.as_str().into()).or(derived));
            }
        }
    }
}
