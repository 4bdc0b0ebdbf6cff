//! Parses the modules of a crate without their tests, and resolves paths to the files that define the items.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use syn::punctuated::Punctuated;
use syn::visit::{self, Visit};
use syn::{Attribute, Expr, Item, Meta, Token, Type, UseTree, Visibility};

use crate::tree::Tree;

/// The segments of a Rust path.
pub type ItemPath = Vec<String>;

/// The names that one module defines, imports and uses.
#[derive(Default)]
pub struct Module {
    pub file: String,
    /// Paths in private `use` items and in code.
    pub used: BTreeSet<ItemPath>,
    /// Types that have an inherent `impl` block in this module.
    pub implemented: BTreeSet<ItemPath>,
    defined: BTreeSet<String>,
    /// Imports and re-exports, by their local name.
    imports: BTreeMap<String, ItemPath>,
    globs: Vec<ItemPath>,
}

/// All modules, by their path from the root of the crate, and the folder of this root.
pub struct Modules(pub BTreeMap<ItemPath, Module>, String);

/// A module, and the name of an item in it unless the path names the module itself.
type Resolved = (ItemPath, Option<String>);

/// Maximum length of a chain of re-exports. It ends the recursion on circular imports.
const DEPTH_MAX: usize = 12;

impl Modules {
    /// Follows the `mod` items from `lib.rs` or `main.rs` in the folder `root`.
    pub fn parse(tree: &Tree, root: &str) -> Modules {
        let mut modules = Modules(BTreeMap::new(), root.into());
        let file = Some(format!("{root}lib.rs")).filter(|file| tree.contains_key(file));
        modules.add_file(tree, &[], &file.unwrap_or(format!("{root}main.rs")));
        modules
    }

    fn add_file(&mut self, tree: &Tree, path: &[String], file: &str) {
        let text = tree.get(file).unwrap_or_else(|| panic!("{file} does not exist"));
        let parsed = syn::parse_file(text).unwrap_or_else(|error| panic!("{file}: {error}"));
        let items = if is_test(&parsed.attrs) {
            Vec::new()
        } else {
            parsed.items
        };
        self.add(tree, path, file, &items);
    }

    fn add(&mut self, tree: &Tree, path: &[String], file: &str, items: &[Item]) {
        let mut module = Module {
            file: file.into(),
            ..Module::default()
        };
        for item in items.iter().filter(|item| !is_test(header(item).0)) {
            let Item::Mod(child) = item else {
                module.defined.extend(header(item).1.map(ToString::to_string));
                module.visit_item(item);
                continue;
            };
            let path = [path, &[child.ident.to_string()]].concat();
            let stem = format!("{}{}", self.1, path.join("/"));
            if let Some((_, items)) = &child.content {
                self.add(tree, &path, file, items);
            } else if tree.contains_key(&format!("{stem}/mod.rs")) {
                self.add_file(tree, &path, &format!("{stem}/mod.rs"));
            } else {
                self.add_file(tree, &path, &format!("{stem}.rs"));
            }
        }
        self.0.insert(path.to_vec(), module);
    }

    /// Returns the file and the name of the item that `path` means in `module`. Modules and other crates give
    /// `None`.
    pub fn definition(&self, module: &[String], path: &[String]) -> Option<(&str, String)> {
        let (module, item) = self.resolve(module, path, 0)?;
        Some((&self.0[&module].file, item?))
    }

    fn resolve(&self, start: &[String], path: &[String], depth: usize) -> Option<Resolved> {
        let mut at = start.to_vec();
        for (index, name) in path.iter().enumerate() {
            let module = self.0.get(&at).filter(|_| depth < DEPTH_MAX)?;
            let rest = &path[index + 1..];
            let child = [&at[..], &path[index..=index]].concat();
            // A function may have the name of a module. It can only be the last segment.
            let is_item =
                rest.is_empty() && (module.defined.contains(name) || module.imports.contains_key(name));
            match name.as_str() {
                "crate" => at.clear(),
                "self" => {}
                "super" => at = at.split_last()?.1.to_vec(),
                _ if self.0.contains_key(&child) && !is_item => at = child,
                _ if module.defined.contains(name) && !module.imports.contains_key(name) => {
                    return Some((at, Some(name.clone())));
                }
                _ => {
                    if let Some(import) = module.imports.get(name) {
                        return self.resolve(&at, &[import, rest].concat(), depth + 1);
                    }
                    let through_glob = module
                        .globs
                        .iter()
                        .filter(|glob| glob[0] != *name)
                        .find_map(|glob| {
                            let (source, item) = self.resolve(&at, glob, depth + 1)?;
                            item.is_none()
                                .then(|| self.resolve(&source, &path[index..], depth + 1))?
                        });
                    // If a path leads into a module that seems to lack the item, a macro defines it there.
                    return through_glob.or((index > 0).then(|| (at, Some(name.clone()))));
                }
            }
        }
        Some((at, None))
    }
}

/// Returns the attributes of an item, and the name that it defines.
fn header(item: &Item) -> (&[Attribute], Option<&syn::Ident>) {
    match item {
        Item::Const(item) => (&item.attrs, Some(&item.ident)),
        Item::Enum(item) => (&item.attrs, Some(&item.ident)),
        Item::Fn(item) => (&item.attrs, Some(&item.sig.ident)),
        Item::Impl(item) => (&item.attrs, None),
        Item::Macro(item) => (&item.attrs, item.ident.as_ref()),
        Item::Mod(item) => (&item.attrs, None),
        Item::Static(item) => (&item.attrs, Some(&item.ident)),
        Item::Struct(item) => (&item.attrs, Some(&item.ident)),
        Item::Trait(item) => (&item.attrs, Some(&item.ident)),
        Item::Type(item) => (&item.attrs, Some(&item.ident)),
        Item::Use(item) => (&item.attrs, None),
        _ => (&[], None),
    }
}

/// Returns true if the attributes limit an item to test builds.
fn is_test(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| requires_test(&attribute.meta))
}

fn requires_test(meta: &Meta) -> bool {
    match meta {
        Meta::List(list) if list.path.is_ident("cfg") || list.path.is_ident("all") => list
            .parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated)
            .is_ok_and(|conditions| conditions.iter().any(requires_test)),
        Meta::NameValue(syn::MetaNameValue {
            value: syn::Expr::Lit(feature),
            ..
        }) => matches!(&feature.lit, syn::Lit::Str(name) if name.value() == "testing"),
        _ => meta.path().is_ident("test"),
    }
}

fn segments(path: &syn::Path) -> ItemPath {
    path.segments
        .iter()
        .map(|segment| segment.ident.to_string())
        .collect()
}

impl Module {
    fn add_use(&mut self, mut path: ItemPath, tree: &UseTree, is_private: bool) {
        let (name, local) = match tree {
            UseTree::Path(tree) => {
                path.push(tree.ident.to_string());
                return self.add_use(path, &tree.tree, is_private);
            }
            UseTree::Group(group) => {
                return group
                    .items
                    .iter()
                    .for_each(|tree| self.add_use(path.clone(), tree, is_private));
            }
            UseTree::Glob(_) => return self.globs.push(path),
            UseTree::Name(tree) if tree.ident == "self" => (&tree.ident, path[path.len() - 1].clone()),
            UseTree::Name(tree) => (&tree.ident, tree.ident.to_string()),
            UseTree::Rename(tree) => (&tree.ident, tree.rename.to_string()),
        };
        path.push(name.to_string());
        if is_private {
            self.used.insert(path.clone());
        }
        // The export of a macro imports its own name.
        if path != [local.as_str()] {
            self.imports.insert(local, path);
        }
    }

    /// Records a path in code. A single name in lower case counts as a variable unless it is called.
    fn add_path(&mut self, path: ItemPath, is_called: bool) {
        if is_called || path.len() > 1 || path[0].starts_with(char::is_uppercase) {
            self.used.insert(path);
        }
    }
}

impl Visit<'_> for Module {
    fn visit_item(&mut self, item: &Item) {
        if is_test(header(item).0) {
            return;
        }
        if let Item::Impl(block) = item
            && block.trait_.is_none()
            && let Type::Path(of) = &*block.self_ty
        {
            self.implemented.insert(segments(&of.path));
        }
        visit::visit_item(self, item);
    }

    fn visit_impl_item_fn(&mut self, method: &syn::ImplItemFn) {
        if !is_test(&method.attrs) {
            visit::visit_impl_item_fn(self, method);
        }
    }

    fn visit_field(&mut self, field: &syn::Field) {
        if !is_test(&field.attrs) {
            visit::visit_field(self, field);
        }
    }

    fn visit_visibility(&mut self, _: &Visibility) {}

    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        self.add_use(Vec::new(), &item.tree, matches!(item.vis, Visibility::Inherited));
    }

    fn visit_expr_call(&mut self, call: &syn::ExprCall) {
        if let Expr::Path(function) = &*call.func {
            self.add_path(segments(&function.path), true);
        }
        visit::visit_expr_call(self, call);
    }

    fn visit_path(&mut self, path: &syn::Path) {
        if path.leading_colon.is_none() {
            self.add_path(segments(path), false);
        }
        visit::visit_path(self, path);
    }

    /// Finds the paths in arguments of macros and attributes, which syn does not parse.
    fn visit_token_stream(&mut self, stream: &TokenStream) {
        let tokens: Vec<_> = stream.clone().into_iter().collect();
        let mut rest = &tokens[..];
        let mut is_member = false;
        while let [token, tail @ ..] = rest {
            rest = tail;
            if let TokenTree::Group(group) = token {
                self.visit_token_stream(&group.stream());
            } else if let TokenTree::Ident(first) = token {
                let mut path = vec![first.to_string()];
                while let [
                    TokenTree::Punct(a),
                    TokenTree::Punct(b),
                    TokenTree::Ident(next),
                    tail @ ..,
                ] = rest
                    && (a.as_char(), b.as_char()) == (':', ':')
                {
                    path.push(next.to_string());
                    rest = tail;
                }
                let is_called =
                    matches!(rest, [TokenTree::Group(g), ..] if g.delimiter() == Delimiter::Parenthesis);
                self.add_path(path, is_called && !is_member);
            }
            is_member = matches!(token, TokenTree::Punct(dot) if dot.as_char() == '.');
        }
    }
}
