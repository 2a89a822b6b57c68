//! Keeps the reference page of the environment variables complete, and free of stale rows.

use crate::sources::{production_code, production_files};
use crate::{assert_no_violations, files, read};
use std::collections::BTreeSet;

const PAGE: &str = "docs/reference/environment.md";
const CRATES: [&str; 4] = ["coordinator", "node", "protocol", "shard"];
/// A string in upper case is taken for a variable if it begins with one of these, or if it is
/// passed to one of [`READERS`].
const PREFIXES: &str = "AWS_ CONDA_ HF_ HUGGING IRYS_ LD_ MARKETPLACE_ NCCL_ OBELYSK_ OTEL_ \
                        STARKNET_ XDG_";
/// The text before a variable's name where Rust or Python code reads it.
const READERS: [&str; 6] = [
    "env::var(",
    "env::var_os(",
    "listed(variable, ",
    "or_in_home(",
    "environ.get(",
    "environ[",
];
/// Variables that only tests and the compiler set. CONTRIBUTING.md describes those of tests.
const NOT_FOR_USERS: [&str; 3] = ["CARGO_MANIFEST_DIR", "OBELYSK_DEVNET", "REQUIRE_KERNELS"];

fn is_name(text: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    text.starts_with(|c: char| c.is_ascii_uppercase())
        && !text.ends_with('_')
        && text.chars().all(is_name_char)
}

/// Returns the variables that source code names.
fn variables_in(code: &str) -> BTreeSet<String> {
    let parts: Vec<&str> = code.split('"').collect();
    let is_variable = |before: &str, name: &str| {
        PREFIXES.split(' ').any(|prefix| name.starts_with(prefix))
            || READERS.iter().any(|reader| before.ends_with(reader))
    };
    parts
        .windows(2)
        .filter(|pair| is_name(pair[1]) && is_variable(pair[0], pair[1]))
        .map(|pair| pair[1].to_owned())
        .collect()
}

/// Returns the code that users run: the crates and the Python package.
fn product_code() -> String {
    let rust = production_files(&CRATES)
        .into_iter()
        .filter(|file| !file.contains("/examples/") && !file.ends_with("_tests.rs"))
        .map(|file| production_code(&read(&file)));
    let python = files("protocol/bindings/python/obelysk", ".py");
    rust.chain(python.iter().map(|file| read(file))).collect()
}

/// Returns the names in the first cells of the page's tables.
fn listed_variables() -> BTreeSet<String> {
    read(PAGE)
        .lines()
        .filter_map(|row| row.strip_prefix('|')?.split('|').next())
        .flat_map(|cell| cell.split('`'))
        .filter(|text| is_name(text))
        .map(str::to_owned)
        .collect()
}

#[test]
fn variables_are_told_from_other_strings() {
    let code = r#"const A: &str = "OBELYSK_NEW"; env::var("OTHER"); f("SN_MAIN", "HF_ is unset");"#;
    assert_eq!(Vec::from_iter(variables_in(code)), ["OBELYSK_NEW", "OTHER"]);
}

#[test]
fn the_reference_lists_exactly_the_variables_that_the_code_reads() {
    let code = product_code();
    let listed = listed_variables();
    let mut used = variables_in(&code);
    for snapshot in files("tests/compat/snapshots", "variables.txt") {
        used.extend(read(&snapshot).lines().map(str::to_owned));
    }
    used.retain(|name| !listed.contains(name) && !NOT_FOR_USERS.contains(&name.as_str()));
    assert_no_violations(
        &format!("variables that {PAGE} does not list"),
        &Vec::from_iter(used),
    );
    // The HTTP clients read the proxy variables themselves.
    let stale = listed
        .into_iter()
        .filter(|name| !name.ends_with("_PROXY") && !code.contains(&format!("\"{name}\"")));
    assert_no_violations(
        &format!("variables in {PAGE} that nothing reads"),
        &Vec::from_iter(stale),
    );
}
