//! Checks the source files for header comments, length and forbidden identifiers.

use crate::{assert_no_violations, files, has_word, read};

/// Returns the source without its comments. String literals are kept.
pub fn strip_comments(text: &str) -> String {
    // A `//` inside a string cuts that line short, which hides nothing these rules look for.
    text.lines()
        .map(|line| line.find("//").map_or(line, |at| &line[..at]))
        .collect::<Vec<_>>()
        .join("\n")
}

/// The crates that verifiers are built from. Their C bindings are listed separately, because they
/// need `unsafe`.
const PROTOCOL_CRATES: [&str; 6] = [
    "protocol/src",
    "protocol/chain/src",
    "protocol/wire/src",
    "protocol/gates/src",
    "protocol/notes/src",
    "protocol/spend/src",
];
const BINDINGS: &str = "protocol/bindings/src";

/// Returns the source without its comments and without any item marked `#[cfg(test)]`. The source
/// must be formatted by rustfmt.
pub fn production_code(text: &str) -> String {
    let code = strip_comments(text);
    let mut lines = code.lines();
    let mut out = Vec::new();
    while let Some(line) = lines.next() {
        let Some(indent) = line.trim_end().strip_suffix("#[cfg(test)]") else {
            out.push(line);
            continue;
        };
        // The item ends on the first line that has the same indentation as its attribute and ends
        // in `;`, `}` or `,`.
        let is_last = |line: &str| {
            line.strip_prefix(indent).is_some_and(|rest| {
                !rest.starts_with(' ') && rest.trim_end().ends_with([';', '}', ','])
            })
        };
        assert!(
            lines.any(is_last),
            "cannot find the end of an item that is marked as test-only"
        );
    }
    out.join("\n")
}

/// Returns the Rust files in these folders, except those that contain only tests.
pub fn production_files(folders: &[&str]) -> Vec<String> {
    folders
        .iter()
        .flat_map(|folder| files(folder, ".rs"))
        .filter(|file| !file.ends_with("/tests.rs") && !file.contains("/tests/"))
        .collect()
}

#[test]
fn only_test_items_are_left_out_of_scans() {
    let source = [
        "#[cfg(test)]\nmod tests;",
        "fn first() {}",
        "impl A {\n    #[cfg(test)]\n    fn helper(\n        a: u8,\n    ) {\n        \
             hidden();\n    }",
        "    fn second() {}\n}",
        "#[cfg(test)]\n#[expect(unused)]\nmod more {\n    fn hidden() {\n    }\n}",
        "fn third() {}",
    ];
    assert_eq!(
        production_code(&source.join("\n")),
        "fn first() {}\nimpl A {\n    fn second() {}\n}\nfn third() {}"
    );
}

#[test]
fn released_environment_variables_are_still_named() {
    let code: String = production_files(&["coordinator", "node", "protocol", "shard"])
        .iter()
        .map(|file| production_code(&read(file)))
        .collect();
    let released: String = files("tests/compat/snapshots", "variables.txt")
        .iter()
        .map(|file| read(file))
        .collect();
    assert!(released.contains("OBELYSK_HOME"));
    let missing: Vec<_> = released
        .lines()
        .map(|name| format!("\"{name}\""))
        .filter(|literal| !code.contains(literal))
        .collect();
    assert_no_violations("released environment variables that are gone", &missing);
}

#[test]
fn every_file_starts_with_a_module_comment() {
    let undocumented = files("", ".rs")
        .into_iter()
        .filter(|file| !read(file).starts_with("//! "));
    assert_no_violations(
        "files that do not open with `//!`",
        &undocumented.collect::<Vec<_>>(),
    );
}

#[test]
fn no_unfinished_code_or_silenced_lints() {
    // The patterns are assembled from parts so that this file does not match them.
    let forbidden = [
        concat!("to", "do!"),
        concat!("unimpl", "emented!"),
        concat!("db", "g!"),
        concat!("[al", "low("),
    ];
    let markers = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("XX", "X"),
    ];
    let mut violations = Vec::new();
    for file in files("", ".rs") {
        let text = read(&file);
        let code = strip_comments(&text);
        violations.extend(
            forbidden
                .iter()
                .filter(|f| code.contains(*f))
                .map(|f| format!("{file}: {f}")),
        );
        violations.extend(
            markers
                .iter()
                .filter(|n| has_word(&text, n))
                .map(|n| format!("{file}: {n}")),
        );
    }
    assert_no_violations(
        "unfinished code, debug output or silenced lints",
        &violations,
    );
}

#[test]
fn protocol_uses_nothing_nondeterministic() {
    let words = [
        "HashMap",
        "HashSet",
        "Instant",
        "SystemTime",
        "thread",
        "rayon",
        "rand",
        "unsafe",
        "fs",
        "env",
        "println",
    ];
    let mut violations = Vec::new();
    for file in production_files(&PROTOCOL_CRATES) {
        let code = production_code(&read(&file));
        violations.extend(
            words
                .iter()
                .filter(|w| has_word(&code, w))
                .map(|w| format!("{file}: {w}")),
        );
    }
    assert_no_violations(
        "the protocol must not use clocks, hash-map order, threads, randomness, I/O or `unsafe`",
        &violations,
    );
}

#[test]
fn protocol_has_no_explicit_panics() {
    let calls = [".unwrap()", ".unwrap_err()", ".expect(", ".expect_err("];
    let macros = [
        "panic!",
        "unreachable!",
        "assert!",
        "assert_eq!",
        "assert_ne!",
    ];
    let mut violations = Vec::new();
    for file in production_files(&PROTOCOL_CRATES)
        .into_iter()
        .chain(production_files(&[BINDINGS]))
    {
        // An assertion in a constant fails at compile time, so it cannot panic at run time.
        let code = production_code(&read(&file)).replace("const _: () = assert!", "");
        violations.extend(
            calls
                .iter()
                .filter(|call| code.contains(*call))
                .map(|call| format!("{file}: {call}")),
        );
        violations.extend(
            macros
                .iter()
                .filter(|name| has_word(&code, name))
                .map(|name| format!("{file}: {name}")),
        );
    }
    assert_no_violations(
        "the protocol must return errors instead of panicking",
        &violations,
    );
}

#[test]
fn verifier_does_not_use_prover_crates() {
    let mut violations = Vec::new();
    for file in files("protocol/src/verifier", ".rs") {
        let code = production_code(&read(&file));
        violations.extend(
            ["obelysk_shard", "obelysk_model"]
                .iter()
                .filter(|w| has_word(&code, w))
                .map(|w| format!("{file}: {w}")),
        );
    }
    assert_no_violations("the verifier must not use prover crates", &violations);
}

/// The Raft library uses protobuf types, and that protobuf decoder has a known weakness. Obelysk
/// must never pass any bytes through it.
#[test]
fn protobuf_codec_is_never_used() {
    let words = [
        "merge_from",
        "merge_from_bytes",
        "parse_from_bytes",
        "parse_from_carllerche_bytes",
        "parse_from_reader",
        "write_to",
        "write_to_bytes",
        "write_to_vec",
        "write_to_writer",
        "write_length_delimited_to_bytes",
        "CodedInputStream",
        "CodedOutputStream",
        // This method serialises its argument with protobuf.
        "propose_conf_change",
        "protobuf",
    ];
    let mut violations = Vec::new();
    for folder in ["coordinator", "node", "protocol", "shard"] {
        for file in files(folder, ".rs") {
            let code = strip_comments(&read(&file));
            violations.extend(
                words
                    .iter()
                    .filter(|w| has_word(&code, w))
                    .map(|w| format!("{file}: {w}")),
            );
        }
    }
    let manifests = files("", "Cargo.toml")
        .into_iter()
        .filter(|f| read(f).lines().any(|l| l.starts_with("protobuf")));
    violations.extend(manifests.map(|f| format!("{f}: protobuf")));
    assert_no_violations(
        "protobuf encoding and decoding must not be used",
        &violations,
    );
}

/// Versions of Cairo's core library compile range loops and casts differently, which would change
/// the class hashes.
#[test]
fn contracts_use_obelysk_bounded_for_loops_and_casts() {
    let mut violations = Vec::new();
    for file in files("", ".cairo")
        .into_iter()
        .filter(|file| !file.starts_with("protocol/cairo/bounded/"))
    {
        let code = strip_comments(&read(&file));
        let is_range_loop = |line: &&str| has_word(line, "for") && line.contains("..");
        let is_core_cast = |line: &&str| {
            line.contains("core::") && (has_word(line, "upcast") || has_word(line, "downcast"))
        };
        violations.extend(
            code.lines()
                .filter(|line| is_range_loop(line) || is_core_cast(line))
                .map(|line| format!("{file}: {}", line.trim())),
        );
    }
    assert_no_violations(
        "use `while let Some(i) = numbers.step()` over `obelysk_bounded::range`, and import casts \
         from `obelysk_bounded`",
        &violations,
    );
}

/// `.ci/runner.sh` finds a tier's tests by these reasons, so a mistyped one would never run.
#[test]
fn every_ignored_test_has_a_tier_or_is_a_tool() {
    let reasons = [
        "slow\"",
        "slow: ",
        "long: ",
        "writes ",
        "benchmark",
        "entry point ",
        "started by ",
    ];
    let mut violations = Vec::new();
    for file in files("", ".rs") {
        for line in read(&file).lines() {
            if let Some(rest) = line.trim().strip_prefix("#[ignore")
                && !reasons
                    .iter()
                    .any(|reason| rest.starts_with(&format!(" = \"{reason}")))
            {
                violations.push(format!("{file}: {line}"));
            }
        }
    }
    assert_no_violations(
        &format!("begin the reason with one of {reasons:?}"),
        &violations,
    );
}
