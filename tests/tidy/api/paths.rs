//! Resolves imports, and lists the paths by which users can name each library's items.

use super::declarations::{Declarations, ItemId};
use std::collections::{BTreeMap, BTreeSet};

/// What a name stands for.
#[derive(Clone)]
struct Binding {
    name: String,
    /// The item, unless it is an enum's variant or belongs to a third party.
    item: Option<ItemId>,
    /// Whether the item, and every import on the way to it, is public and not hidden.
    is_visible: bool,
}

/// Resolves names as the compiler does, except that it lets a module see private items.
struct Resolver<'a> {
    declarations: &'a Declarations,
    /// The imports that are being resolved, by module and position, since they can form cycles.
    active: BTreeSet<(ItemId, usize)>,
}

impl Resolver<'_> {
    /// Returns whether a binding is a value, whose name a type or a module can share.
    fn is_value(&self, binding: &Binding) -> bool {
        let kind = binding.item.map(|id| self.declarations.items[id].kind);
        matches!(kind, Some("const" | "fn" | "static"))
    }

    /// Returns what a path stands for in a module, with one binding for each namespace.
    fn resolve(&mut self, module: ItemId, path: &[String]) -> Vec<Binding> {
        let items = &self.declarations.items;
        let (name, prefix) = path.split_last().expect("a path");
        let scope = match prefix {
            [] => Some(module),
            _ => self.resolve_type(module, prefix),
        };
        let bind = |item| Binding {
            name: name.clone(),
            item,
            is_visible: true,
        };
        let Some(scope) = scope else {
            return vec![bind(None)];
        };
        let mut found = match name.as_str() {
            "crate" => vec![bind(Some(self.declarations.root_of(scope)))],
            "self" => vec![bind(Some(scope))],
            "super" => vec![bind(items[scope].parent)],
            _ => self.bindings(scope, Some(name)),
        };
        if found.is_empty() {
            let library = self.declarations.roots.get(name).copied();
            found.push(bind(library.filter(|_| prefix.is_empty())));
        }
        found
    }

    /// Returns the module or type that a path stands for, if it is one of ours.
    fn resolve_type(&mut self, module: ItemId, path: &[String]) -> Option<ItemId> {
        let found = self.resolve(module, path);
        found.iter().find(|it| !self.is_value(it))?.item
    }

    /// Returns the names in a module: all of them, or only `wanted`.
    fn bindings(&mut self, module: ItemId, wanted: Option<&str>) -> Vec<Binding> {
        let items = &self.declarations.items;
        let is_wanted = |name: &str| wanted.is_none_or(|wanted| wanted == name);
        let children = items[module].children.iter().copied();
        let mut found: Vec<_> = children
            .filter(|&id| is_wanted(&items[id].name))
            .map(|id| Binding {
                name: items[id].name.clone(),
                item: Some(id),
                is_visible: items[id].is_visible,
            })
            .collect();
        let mut from_globs = Vec::new();
        for (position, import) in items[module].imports.iter().enumerate() {
            let is_needed = match &import.name {
                Some(name) => is_wanted(name),
                // Private globs show users nothing, and following them all would be slow.
                None => wanted.is_some() || import.is_visible,
            };
            if !is_needed || !self.active.insert((module, position)) {
                continue;
            }
            let through_import = |binding: Binding| Binding {
                name: import.name.clone().unwrap_or(binding.name),
                item: binding.item,
                is_visible: binding.is_visible && import.is_visible,
            };
            if import.name.is_some() {
                let targets = self.resolve(module, &import.path);
                found.extend(targets.into_iter().map(through_import));
            } else {
                let targets = self.expand_glob(module, &import.path, wanted);
                from_globs.extend(targets.into_iter().map(through_import));
            }
            self.active.remove(&(module, position));
        }
        from_globs.retain(|binding| {
            let shadows = |other: &Binding| {
                other.name == binding.name && self.is_value(other) == self.is_value(binding)
            };
            !found.iter().any(shadows)
        });
        found.extend(from_globs);
        found
    }

    fn expand_glob(
        &mut self,
        module: ItemId,
        path: &[String],
        wanted: Option<&str>,
    ) -> Vec<Binding> {
        match self.resolve_type(module, path) {
            Some(source) if self.declarations.items[source].kind == "mod" => {
                self.bindings(source, wanted)
            }
            _ if wanted.is_some() => Vec::new(),
            _ => vec![Binding {
                name: format!("{{{}::*}}", path.join("::")),
                item: None,
                is_visible: true,
            }],
        }
    }
}

/// A visible path of an item.
struct Export<'a> {
    library: &'a str,
    path: Vec<String>,
    item: Option<ItemId>,
}

impl Export<'_> {
    /// Orders an item's paths: first those in its own crate, then those with its own name, and
    /// then the shortest.
    fn rank(&self, declarations: &Declarations) -> impl Ord + use<> {
        let is_foreign = |id| declarations.root_of(id) != declarations.roots[self.library];
        let is_renamed = |id: ItemId| self.path.last() != Some(&declarations.items[id].name);
        (
            self.item.map(is_foreign),
            self.item.map(is_renamed),
            self.path.len(),
            self.path.clone(),
        )
    }
}

/// Returns the lines of each library's list. An item has its kind and its members under one of its
/// paths, and is a `re-export` under all others.
pub fn visible_items(declarations: &Declarations) -> BTreeMap<String, BTreeSet<String>> {
    let items = &declarations.items;
    let mut resolver = Resolver {
        declarations,
        active: BTreeSet::new(),
    };
    let mut members: Vec<_> = items.iter().map(|item| item.members.clone()).collect();
    for block in &declarations.implementations {
        if let Some(owner) = resolver.resolve_type(block.module, &block.owner) {
            members[owner].extend_from_slice(&block.members);
        }
    }

    let mut lists = BTreeMap::new();
    let mut pending = BTreeMap::new();
    let mut enqueue = |pending: &mut BTreeMap<_, _>, library, path: &[String], module| {
        for binding in resolver.bindings(module, None) {
            let export = Export {
                library,
                path: [path, &[binding.name]].concat(),
                item: binding.item,
            };
            if binding.is_visible {
                pending.insert((export.rank(declarations), library, export.item), export);
            }
        }
    };
    for (library, &root) in &declarations.roots {
        lists.insert(library.clone(), BTreeSet::new());
        if items[root].is_visible {
            enqueue(&mut pending, library.as_str(), &[], root);
        }
    }
    let mut described: BTreeSet<ItemId> = declarations.roots.values().copied().collect();
    while let Some((_, export)) = pending.pop_first() {
        let lines = lists.get_mut(export.library).expect("a library");
        let path = export.path.join("::");
        let Some(id) = export.item.filter(|&id| described.insert(id)) else {
            lines.insert(format!("{path} re-export"));
            continue;
        };
        let kind = items[id].kind;
        lines.insert(format!("{path} {kind}"));
        lines.extend(members[id].iter().map(|member| format!("{path}::{member}")));
        if kind == "mod" {
            enqueue(&mut pending, export.library, &export.path, id);
        }
    }
    lists
}
