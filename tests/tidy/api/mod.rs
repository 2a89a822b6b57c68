//! Keeps the lists in `tests/api` current. They name each library's visible items, so that a change
//! which adds one shows it in its diff.
//!
//! An item is visible if a path from its crate's root reaches it without passing anything private or
//! `#[doc(hidden)]`. The lists cover all features and platforms, but not what derive macros declare.

mod declarations;
mod macros;
mod paths;

use crate::layering::packages;
use crate::{assert_no_violations, files, read, root};
use declarations::Declarations;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const FOLDER: &str = "tests/api";
/// If this environment variable is set, the test rewrites the lists.
const UPDATE_VARIABLE: &str = "OBELYSK_UPDATE_API";

/// Returns the root file of each library by its name, without those that only tests use.
fn libraries() -> BTreeMap<String, PathBuf> {
    let repository = root().canonicalize().expect("a folder");
    let mut libraries = BTreeMap::new();
    for package in packages() {
        for target in package["targets"].as_array().expect("targets") {
            let kinds = target["kind"].as_array().expect("kinds");
            let file = Path::new(target["src_path"].as_str().expect("a path"));
            let file = file.canonicalize().expect("a file");
            let relative = file.strip_prefix(&repository).expect("below the root");
            if kinds.iter().any(|kind| kind == "lib" || kind == "rlib")
                && !relative.iter().any(|folder| folder == "tests")
            {
                libraries.insert(target["name"].as_str().expect("a name").to_owned(), file);
            }
        }
    }
    libraries
}

fn file_text(lines: &BTreeSet<String>) -> String {
    lines.iter().map(|line| format!("{line}\n")).collect()
}

/// Returns the changes that turn the text of a committed list into the current lines.
fn differences(file: &str, committed: &str, current: &BTreeSet<String>) -> Vec<String> {
    let listed: BTreeSet<String> = committed.lines().map(str::to_owned).collect();
    let added = current.difference(&listed).map(|line| format!("+ {line}"));
    let removed = listed.difference(current).map(|line| format!("- {line}"));
    let mut changes: Vec<_> = added.chain(removed).collect();
    if changes.is_empty() && committed != file_text(current) {
        changes.push("is not sorted, or repeats a line".to_owned());
    }
    let in_file = |change| format!("{file}: {change}");
    changes.into_iter().map(in_file).collect()
}

#[test]
fn the_lists_of_visible_items_are_current() {
    let current: BTreeMap<_, _> = paths::visible_items(&Declarations::read(&libraries()))
        .into_iter()
        .map(|(library, lines)| (format!("{FOLDER}/{library}.txt"), lines))
        .collect();
    if std::env::var_os(UPDATE_VARIABLE).is_some() {
        for file in files(FOLDER, ".txt") {
            fs::remove_file(root().join(file)).expect("removed");
        }
        for (file, lines) in &current {
            fs::write(root().join(file), file_text(lines)).expect("written");
        }
    }
    let committed = files(FOLDER, ".txt");
    let mut violations = Vec::new();
    for (file, lines) in &current {
        if committed.contains(file) {
            violations.extend(differences(file, &read(file), lines));
        } else {
            violations.push(format!("{file} is missing"));
        }
    }
    let stale = committed.iter().filter(|file| !current.contains_key(*file));
    violations.extend(stale.map(|file| format!("{file} belongs to no library")));
    assert_no_violations(
        &format!(
            "the visible items have changed. Make a new item `pub(crate)` or `#[doc(hidden)]` \
             unless users need it. Then update the lists with \
             `{UPDATE_VARIABLE}=1 cargo test -p obelysk-tests --test tidy api::`"
        ),
        &violations,
    );
}

#[test]
fn added_removed_and_unsorted_lines_are_reported() {
    let current = BTreeSet::from(["a fn", "b fn"].map(String::from));
    assert!(differences("f", "a fn\nb fn\n", &current).is_empty());
    assert_eq!(differences("f", "b fn\na fn\n", &current).len(), 1);
    assert_eq!(
        differences("f", "a fn\nc fn\n", &current),
        ["f: + b fn", "f: - c fn"]
    );
}

const INNER_CRATE: &str = r#"
mod private;
#[doc(hidden)]
pub mod internal {
    pub fn shared() {}
    pub enum Offered { One { size: u8 }, #[doc(hidden)] Two }
}
pub mod open {
    pub use crate::private::{Shown as Again, hidden};
    pub trait Backend { const LANES: usize; fn run(); }
    pub(crate) fn local() {}
}
pub use private::Shown;
pub use std::fmt::Display;
#[doc(hidden)]
pub use private::Shown as Old;
#[cfg(test)]
pub fn only_in_tests() {}
#[cfg(not(test))]
pub fn open() {
    let _text = "
}
";
}
"#;

const PRIVATE_MODULE: &str = r"
pub struct Shown { pub field: u8, pub(crate) other: u8 }
pub struct Unreachable;
#[doc(hidden)]
pub fn hidden() {}
mod methods {
    use super::*;
    macro_rules! codes {
        ($($name:ident = $code:literal;)*) => { impl Shown { $(pub const $name: u8 = $code;)* } };
    }
    codes! { FIRST = 1; SECOND = 2; }
    impl Shown {
        pub fn get(&self) {
            pub fn nested() {}
        }
        #[doc(hidden)]
        pub fn old(&self) {}
        fn private(&self) {}
    }
}
";

const OUTER_CRATE: &str = "
pub use inner::internal::Offered;
pub use inner::open::*;
struct Again;
";

#[test]
fn visibility_follows_re_exports_globs_and_macros() {
    let folder = tempfile::tempdir().expect("a folder");
    let write = |name: &str, text: &str| {
        let file = folder.path().join(format!("{name}.rs"));
        fs::write(&file, text).expect("written");
        (name.to_owned(), file)
    };
    write("private", PRIVATE_MODULE);
    let libraries = BTreeMap::from([write("inner", INNER_CRATE), write("outer", OUTER_CRATE)]);
    let lists = paths::visible_items(&Declarations::read(&libraries));
    assert_eq!(
        Vec::from_iter(&lists["inner"]),
        [
            "Display re-export",
            "Shown struct",
            "Shown::FIRST const",
            "Shown::SECOND const",
            "Shown::field field",
            "Shown::get method",
            "open fn",
            "open mod",
            "open::Again re-export",
            "open::Backend trait",
            "open::Backend::LANES const",
            "open::Backend::run method",
        ]
    );
    assert_eq!(
        Vec::from_iter(&lists["outer"]),
        [
            "Backend re-export",
            "Offered enum",
            "Offered::One variant",
            "Offered::One::size field",
        ]
    );
}
