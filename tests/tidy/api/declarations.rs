//! Parses the libraries' sources into their items, imports and `impl` blocks.

use super::macros;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use syn::{Attribute, Expr, Fields, ImplItem, Lit, Meta, TraitItem, Type, UseTree, Visibility};

/// An index into [`Declarations::items`].
pub type ItemId = usize;

/// A module, or something that a module defines.
#[derive(Default)]
pub struct Item {
    pub name: String,
    /// Its keyword, such as `struct`.
    pub kind: &'static str,
    /// The module that defines it, unless it is a crate's root.
    pub parent: Option<ItemId>,
    /// Whether it is `pub`, and not hidden.
    pub is_visible: bool,
    /// Its visible fields, variants or trait items, each as a name and a kind.
    pub members: Vec<String>,
    pub children: Vec<ItemId>,
    pub imports: Vec<Import>,
}

/// One name or glob of a `use` declaration.
pub struct Import {
    /// The name that it binds, unless it is a glob.
    pub name: Option<String>,
    pub path: Vec<String>,
    pub is_visible: bool,
}

/// The visible members of an inherent `impl` block.
pub struct Implementation {
    pub module: ItemId,
    /// The path of the type, as that module names it.
    pub owner: Vec<String>,
    pub members: Vec<String>,
}

#[derive(Default)]
pub struct Declarations {
    pub items: Vec<Item>,
    pub roots: BTreeMap<String, ItemId>,
    pub implementations: Vec<Implementation>,
}

/// The folders in which a module's `mod` declarations find their files.
struct Folders {
    default: PathBuf,
    /// The folder to which `#[path]` is relative.
    explicit: PathBuf,
}

impl Declarations {
    /// Reads the libraries with these names and root files.
    pub fn read(libraries: &BTreeMap<String, PathBuf>) -> Self {
        let mut declarations = Self::default();
        for (name, file) in libraries {
            let root = declarations.define(None, name, "mod", true);
            declarations.roots.insert(name.clone(), root);
            declarations.read_file(root, file, file.with_file_name(""));
        }
        declarations
    }

    /// Returns the root of the crate that defines an item.
    pub fn root_of(&self, item: ItemId) -> ItemId {
        let parent = self.items[item].parent;
        parent.map_or(item, |parent| self.root_of(parent))
    }

    fn define(
        &mut self,
        parent: Option<ItemId>,
        name: &impl ToString,
        kind: &'static str,
        is_visible: bool,
    ) -> ItemId {
        let id = self.items.len();
        self.items.push(Item {
            name: name.to_string(),
            kind,
            parent,
            is_visible,
            ..Item::default()
        });
        if let Some(parent) = parent {
            self.items[parent].children.push(id);
        }
        id
    }

    fn read_file(&mut self, module: ItemId, file: &Path, folder: PathBuf) {
        let text = std::fs::read_to_string(file)
            .unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        // A multi-line string can look like the end of a function.
        let parsed = syn::parse_file(&outline(&text))
            .or_else(|_| syn::parse_file(&text))
            .unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.items[module].is_visible &= !is_hidden(&parsed.attrs);
        let folders = Folders {
            default: folder,
            explicit: file.with_file_name(""),
        };
        self.read_items(module, &parsed.items, &folders);
    }

    fn read_items(&mut self, module: ItemId, items: &[syn::Item], folders: &Folders) {
        for item in items {
            let mut define = |attributes: &[Attribute], visibility, name, kind, members| {
                if !is_test_only(attributes) {
                    let id = self.define(Some(module), name, kind, shows(attributes, visibility));
                    self.items[id].members = members;
                }
            };
            match item {
                syn::Item::Const(it) => define(&it.attrs, &it.vis, &it.ident, "const", vec![]),
                syn::Item::Static(it) => define(&it.attrs, &it.vis, &it.ident, "static", vec![]),
                syn::Item::Fn(it) => define(&it.attrs, &it.vis, &it.sig.ident, "fn", vec![]),
                syn::Item::Type(it) => define(&it.attrs, &it.vis, &it.ident, "type", vec![]),
                syn::Item::Enum(it) => define(&it.attrs, &it.vis, &it.ident, "enum", variants(it)),
                syn::Item::Struct(it) => {
                    define(&it.attrs, &it.vis, &it.ident, "struct", fields(&it.fields));
                }
                syn::Item::Union(it) => {
                    let members = fields(&it.fields.named);
                    define(&it.attrs, &it.vis, &it.ident, "union", members);
                }
                syn::Item::Trait(it) => {
                    define(&it.attrs, &it.vis, &it.ident, "trait", trait_members(it));
                }
                syn::Item::Mod(it) if !is_test_only(&it.attrs) => {
                    self.read_module(module, it, folders);
                }
                syn::Item::Use(it) if !is_test_only(&it.attrs) => {
                    let is_visible = shows(&it.attrs, &it.vis);
                    self.read_use(module, &it.tree, Vec::new(), is_visible);
                }
                syn::Item::Impl(it) if it.trait_.is_none() && is_shown(&it.attrs) => {
                    self.read_impl(module, it, items);
                }
                syn::Item::Macro(it) if is_shown(&it.attrs) => self.read_macro(module, it, items),
                _ => {}
            }
        }
    }

    fn read_module(&mut self, parent: ItemId, module: &syn::ItemMod, folders: &Folders) {
        let is_visible = shows(&module.attrs, &module.vis);
        let id = self.define(Some(parent), &module.ident, "mod", is_visible);
        let folder = folders.default.join(module.ident.to_string());
        if let Some((_, items)) = &module.content {
            let folders = Folders {
                default: folder.clone(),
                explicit: folder,
            };
            self.read_items(id, items, &folders);
        } else if let Some(path) = path_attribute(&module.attrs) {
            let file = folders.explicit.join(path);
            self.read_file(id, &file, file.with_file_name(""));
        } else if folder.with_extension("rs").exists() {
            self.read_file(id, &folder.with_extension("rs"), folder);
        } else {
            self.read_file(id, &folder.join("mod.rs"), folder);
        }
    }

    fn read_use(
        &mut self,
        module: ItemId,
        tree: &UseTree,
        mut path: Vec<String>,
        is_visible: bool,
    ) {
        let name = match tree {
            UseTree::Path(step) => {
                path.push(step.ident.to_string());
                return self.read_use(module, &step.tree, path, is_visible);
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.read_use(module, tree, path.clone(), is_visible);
                }
                return;
            }
            UseTree::Name(last) => {
                path.extend((last.ident != "self").then(|| last.ident.to_string()));
                path.last().cloned()
            }
            UseTree::Rename(last) if last.rename == "_" => return,
            UseTree::Rename(last) => {
                path.push(last.ident.to_string());
                Some(last.rename.to_string())
            }
            UseTree::Glob(_) => None,
        };
        self.items[module].imports.push(Import {
            name,
            path,
            is_visible,
        });
    }

    /// `siblings` are the items of the module, among which its macros are looked for.
    fn read_impl(&mut self, module: ItemId, block: &syn::ItemImpl, siblings: &[syn::Item]) {
        let Type::Path(owner) = &*block.self_ty else {
            return;
        };
        let members = block.items.iter().flat_map(|member| match member {
            ImplItem::Fn(it) if shows(&it.attrs, &it.vis) => {
                vec![format!("{} method", it.sig.ident)]
            }
            ImplItem::Const(it) if shows(&it.attrs, &it.vis) => vec![format!("{} const", it.ident)],
            ImplItem::Macro(it) if is_shown(&it.attrs) => macros::expand(&it.mac, siblings).members,
            _ => Vec::new(),
        });
        let steps = owner.path.segments.iter();
        self.implementations.push(Implementation {
            module,
            owner: steps.map(|step| step.ident.to_string()).collect(),
            members: members.collect(),
        });
    }

    /// Reads the definition or the call of a macro.
    fn read_macro(&mut self, module: ItemId, item: &syn::ItemMacro, siblings: &[syn::Item]) {
        if let Some(name) = &item.ident {
            let is_export = |attribute: &Attribute| attribute.path().is_ident("macro_export");
            if item.attrs.iter().any(is_export) {
                self.define(Some(self.root_of(module)), name, "macro", true);
            }
            return;
        }
        let expansion = macros::expand(&item.mac, siblings);
        if let Some(owner) = expansion.owner {
            self.implementations.push(Implementation {
                module,
                owner: vec![owner],
                members: expansion.members,
            });
        } else if expansion.has_public_items {
            let name = format!("{}!", expansion.name);
            self.define(Some(module), &name, "macro call", true);
        }
    }
}

/// Returns the source without comment lines and function bodies, which would take most of the time
/// to parse. The source must be formatted by rustfmt.
fn outline(text: &str) -> String {
    const QUALIFIERS: [&str; 6] = [
        "pub",
        "pub(crate)",
        "pub(super)",
        "const",
        "async",
        "unsafe",
    ];
    let mut kept = Vec::new();
    let mut lines = text.lines();
    // The indentation of the function whose signature is being read.
    let mut signature = None;
    while let Some(line) = lines.next() {
        let code = line.trim_start();
        let indent = &line[..line.len() - code.len()];
        if code.starts_with("//") {
            continue;
        }
        kept.push(line);
        if code.split(' ').find(|word| !QUALIFIERS.contains(word)) == Some("fn") {
            signature = Some(indent);
        }
        if signature == Some(indent) && code.ends_with('{') {
            kept.extend(lines.find(|line| line.strip_prefix(indent) == Some("}")));
        }
        if code.ends_with(['{', '}', ';']) {
            signature = None;
        }
    }
    kept.join("\n")
}

/// Returns the arguments of each attribute with this name, without spaces.
fn arguments<'a>(attributes: &'a [Attribute], name: &'a str) -> impl Iterator<Item = String> + 'a {
    attributes
        .iter()
        .filter(move |attribute| attribute.path().is_ident(name))
        .filter_map(|attribute| attribute.meta.require_list().ok())
        .map(|list| list.tokens.to_string().replace(' ', ""))
}

fn is_hidden(attributes: &[Attribute]) -> bool {
    arguments(attributes, "doc").any(|argument| argument == "hidden")
}

fn is_test_only(attributes: &[Attribute]) -> bool {
    arguments(attributes, "cfg").any(|when| when == "test" || when.starts_with("all(test,"))
}

fn is_shown(attributes: &[Attribute]) -> bool {
    !is_hidden(attributes) && !is_test_only(attributes)
}

fn shows(attributes: &[Attribute], visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_)) && is_shown(attributes)
}

fn path_attribute(attributes: &[Attribute]) -> Option<String> {
    attributes.iter().find_map(|attribute| {
        if let Meta::NameValue(pair) = &attribute.meta
            && pair.path.is_ident("path")
            && let Expr::Lit(value) = &pair.value
            && let Lit::Str(path) = &value.lit
        {
            return Some(path.value());
        }
        None
    })
}

fn fields<'a>(fields: impl IntoIterator<Item = &'a syn::Field>) -> Vec<String> {
    fields
        .into_iter()
        .enumerate()
        .filter(|(_, field)| shows(&field.attrs, &field.vis))
        .map(|(position, field)| match &field.ident {
            Some(name) => format!("{name} field"),
            None => format!("{position} field"),
        })
        .collect()
}

/// Returns the variants, and their named fields.
fn variants(item: &syn::ItemEnum) -> Vec<String> {
    let mut members = Vec::new();
    for variant in item.variants.iter().filter(|it| is_shown(&it.attrs)) {
        members.push(format!("{} variant", variant.ident));
        if let Fields::Named(fields) = &variant.fields {
            let shown = fields.named.iter().filter(|it| is_shown(&it.attrs));
            let names = shown.filter_map(|field| field.ident.as_ref());
            members.extend(names.map(|name| format!("{}::{name} field", variant.ident)));
        }
    }
    members
}

fn trait_members(item: &syn::ItemTrait) -> Vec<String> {
    let describe = |member: &TraitItem| match member {
        TraitItem::Fn(it) if is_shown(&it.attrs) => Some(format!("{} method", it.sig.ident)),
        TraitItem::Const(it) if is_shown(&it.attrs) => Some(format!("{} const", it.ident)),
        TraitItem::Type(it) if is_shown(&it.attrs) => Some(format!("{} type", it.ident)),
        _ => None,
    };
    item.items.iter().filter_map(describe).collect()
}
