//! Limits the import cycles between the files of the cluster's crates.
//!
//! A path imports the file of the last module that it names. A path through a re-export thus
//! imports the re-exporting file, and with it all that this file names. Test code is ignored.

use std::collections::{BTreeMap, BTreeSet};

use crate::sources::production_code;
use crate::{assert_no_violations, files, read};

/// Enough for a module and a few submodules that implement its type.
const MAX_SERVER_CYCLE_FILES: usize = 5;

/// The modules that each module imports, by their paths from `crate`.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// Returns the paths in `code`, with groups such as `a::{b, c::d}` expanded.
fn paths(code: &str) -> Vec<String> {
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_' && c != ':';
    let mut paths = Vec::new();
    let mut open_groups: Vec<String> = Vec::new();
    for token in code.split_inclusive(is_separator) {
        let word = token.trim_end_matches(is_separator);
        let path = open_groups.last().cloned().unwrap_or_default() + word;
        if token.ends_with("::{") {
            open_groups.push(path);
        } else if !word.is_empty() && path.contains("::") {
            paths.push(path);
        }
        if token.ends_with('}') {
            open_groups.pop();
        }
    }
    paths
}

/// Builds the graph from each module's code.
fn import_graph(sources: &BTreeMap<String, String>) -> Graph {
    let resolve = |module: &str, path: &str| {
        let mut module = module.to_owned();
        for segment in path.split("::") {
            let child = format!("{module}::{segment}");
            module = match segment {
                "self" => module,
                "crate" => segment.to_owned(),
                "super" => module.rsplit_once("::")?.0.to_owned(),
                _ if sources.contains_key(&child) => child,
                _ => break,
            };
        }
        Some(module)
    };
    let mut graph = Graph::new();
    for (module, code) in sources {
        let paths = paths(code);
        let mut imports: BTreeSet<_> = paths
            .iter()
            .filter_map(|path| resolve(module, path))
            .collect();
        // After `use crate::a`, the path `a::b::c` imports the module `crate::a::b`.
        for imported in imports.clone() {
            if let Some((_, name)) = imported.rsplit_once("::") {
                let below = paths
                    .iter()
                    .filter_map(|path| path.strip_prefix(name)?.strip_prefix("::"));
                imports.extend(below.filter_map(|path| resolve(&imported, path)));
            }
        }
        imports.remove(module);
        graph.insert(module.clone(), imports);
    }
    graph
}

fn crate_graph(folder: &str) -> Graph {
    let source = |file: String| {
        let path = file[folder.len()..]
            .trim_end_matches(".rs")
            .trim_end_matches("/mod")
            .trim_end_matches("/lib");
        (
            format!("crate{}", path.replace('/', "::")),
            production_code(&read(&file)),
        )
    };
    let files = files(folder, ".rs")
        .into_iter()
        .filter(|file| !file.ends_with("/tests.rs"));
    import_graph(&files.map(source).collect())
}

/// Returns the modules that `start` imports, directly or not.
fn reachable<'a>(graph: &'a Graph, start: &'a str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        let imports = graph[module].iter().map(String::as_str);
        pending.extend(imports.filter(|&import| found.insert(import)));
    }
    found
}

/// Lists each set of more than `limit` modules that all reach each other.
fn cycles_above(graph: &Graph, limit: usize) -> Vec<String> {
    let cycle_of = |module: &String| {
        let leads_back = |other: &&str| reachable(graph, other).contains(module.as_str());
        let cycle: Vec<_> = reachable(graph, module)
            .into_iter()
            .filter(leads_back)
            .collect();
        (cycle.len() > limit).then(|| cycle.join(" "))
    };
    let cycles: BTreeSet<_> = graph.keys().filter_map(cycle_of).collect();
    cycles.into_iter().collect()
}

/// Merges every module into its ancestor directly below the crate root.
fn top_level(graph: &Graph) -> Graph {
    let top = |module: &String| module.split("::").take(2).collect::<Vec<_>>().join("::");
    let mut merged = Graph::new();
    for (module, imports) in graph {
        merged
            .entry(top(module))
            .or_default()
            .extend(imports.iter().map(top));
    }
    merged
}

#[test]
fn scheduler_modules_have_no_import_cycle() {
    let mut graph = top_level(&crate_graph("coordinator/core/src"));
    assert!(graph["crate::state"].contains("crate::job"));
    // Modules must name the module that defines an item, so any import of the root is a cycle.
    graph.insert("crate".to_owned(), graph.keys().cloned().collect());
    assert_no_violations("modules that import each other", &cycles_above(&graph, 1));
}

#[test]
fn server_import_cycles_are_small() {
    let graph = crate_graph("coordinator/server/src");
    assert!(graph["crate::session"].contains("crate::shared"));
    assert_no_violations(
        "files that import each other: move the types that they share into a file below them",
        &cycles_above(&graph, MAX_SERVER_CYCLE_FILES),
    );
}

#[test]
fn a_cycle_is_found_through_every_kind_of_path() {
    let sources = [
        ("crate", "pub use a::Reexported;"),
        (
            "crate::a",
            "use super::{leaf::{self, X}, b}; fn f() { b::c::g() }",
        ),
        ("crate::b", "pub mod c;"),
        ("crate::b::c", "fn g() -> super::super::d::D {}"),
        ("crate::d", "use crate::Reexported;"),
        ("crate::leaf", "use std::a::Y;"),
    ];
    let sources = sources.map(|(module, code)| (module.to_owned(), code.to_owned()));
    let graph = import_graph(&sources.into());
    assert_eq!(
        cycles_above(&graph, 3),
        ["crate crate::a crate::b::c crate::d"]
    );
    assert!(cycles_above(&graph, 4).is_empty());
}
