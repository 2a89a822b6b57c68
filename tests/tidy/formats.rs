//! Keeps the formats without layer groups out of the main path. Only modules named `ungrouped` or
//! `stored`, and the dispatch points below, may name a mode or a kind of tree.

use crate::sources::{production_code, production_files};
use crate::{assert_no_violations, has_word, read};
use std::collections::BTreeMap;

/// The names by which code asks for a proof's mode or a registration's trees.
const FORMAT_WORDS: [&str; 8] = [
    "Mode",
    "MODE_SEQUENTIAL",
    "MODE_FORKED",
    "MODE_AGGREGATED",
    "has_joint_trees",
    "is_grouped",
    "is_joint",
    "opens_each",
];
/// Modules with these names may use them freely. `whole_proof` encodes every format for its contract.
const EXEMPT_MODULES: [&str; 4] = ["stored", "ungrouped", "whole_proof", "examples"];
/// Each other file that names a format, with the number of such lines.
const DISPATCH_POINTS: &[(&str, usize)] = &[
    // These choose between layer groups and an earlier format for a proof or a job.
    ("coordinator/checker/src/models.rs", 1),
    ("coordinator/server/src/model_format.rs", 1),
    ("node/src/prover_engine/groups.rs", 1),
    ("protocol/src/verifier/aggregate.rs", 2),
    ("protocol/src/verifier/parsed.rs", 4),
    ("protocol/src/verifier/registered/file.rs", 2),
    ("protocol/src/verifier/registered/groups.rs", 3),
    ("protocol/src/verifier/registered/mod.rs", 5),
    ("shard/src/group/masking.rs", 1),
    ("shard/src/group/mod.rs", 2),
    ("shard/src/group/settings.rs", 1),
    // A proof of gates has a tree for each oracle, as the earliest format does.
    ("protocol/gates/src/trace/queries.rs", 1),
    ("protocol/src/verifier/opening/combined.rs", 1),
    ("protocol/src/verifier/opening/masked.rs", 1),
    ("protocol/src/verifier/opening/queries.rs", 2),
    // These pass on the mode of a statement, which every proof's header has.
    ("protocol/src/verifier/params.rs", 3),
    ("protocol/src/verifier/statement.rs", 3),
    ("shard/runtime/src/proving/hidden/mod.rs", 1),
    ("shard/runtime/src/proving/link_spec.rs", 1),
    ("shard/sdk/core/src/prover/job.rs", 1),
    ("shard/src/local.rs", 1),
    // A contract verifies every format, each in its own calldata.
    ("coordinator/src/cli/starknet/model_cost.rs", 1),
    ("coordinator/src/onchain.rs", 1),
    ("coordinator/src/sdk_extension.rs", 1),
    ("coordinator/starknet/src/command/submission.rs", 1),
    ("coordinator/starknet/src/forecast.rs", 1),
    ("coordinator/starknet/src/model_cost.rs", 2),
    ("coordinator/starknet/src/submit.rs", 1),
    // A registration's files depend on its trees.
    ("shard/runtime/src/models/defaults.rs", 2),
    ("shard/runtime/src/models/weights.rs", 1),
    ("shard/runtime/src/register/layout.rs", 4),
    ("shard/runtime/src/register/limits.rs", 1),
    ("shard/runtime/src/register/on_cluster/pipeline.rs", 1),
    ("shard/runtime/src/register/on_cluster/result_cache.rs", 1),
    ("shard/runtime/src/register/purpose.rs", 1),
    ("shard/runtime/src/register/test_text.rs", 1),
    ("shard/src/hiding/link.rs", 1),
    ("shard/src/hiding/weights.rs", 2),
    ("shard/src/registration.rs", 1),
    // Fine attention needs layer groups, so earlier formats are refused it and not told to convert.
    ("coordinator/endpoint/src/token_limit.rs", 1),
    ("shard/runtime/src/register/attention.rs", 1),
    ("shard/runtime/src/register/options.rs", 1),
    // A hybrid needs layer groups too, and is refused earlier formats before it is quantised.
    ("shard/runtime/src/register/mod.rs", 1),
    // Limits, estimates, checks and reports that cover every format.
    ("coordinator/src/cli/serving/memory.rs", 1),
    ("coordinator/src/cli/tools/bench/fleet/job.rs", 1),
    ("coordinator/src/cli/tools/bench/mod.rs", 1),
    ("node/src/calibration.rs", 1),
    ("node/src/group_memory.rs", 1),
    ("protocol/src/verifier/groups/verify.rs", 1),
    ("protocol/src/verifier/size.rs", 1),
];

/// Counts the lines that name a format, without comments, tests and imports.
fn count_format_lines(source: &str) -> usize {
    let names_format = |line: &&str| {
        let is_import = line.starts_with("use ") || line.starts_with("pub use ");
        let names_trees = line
            .split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':')
            .any(|path| path.split("::").any(|name| name == "Trees") && path.contains("Trees::"));
        let names_layout = ["TreeLayout::Separate", "TreeLayout::Joint", ".ungrouped()"]
            .iter()
            .any(|name| line.contains(name));
        // BLAKE3 has a `Mode` of its own.
        let is_other_mode = line.contains("hazmat::Mode");
        !is_import
            && !is_other_mode
            && (names_trees || names_layout || FORMAT_WORDS.iter().any(|word| has_word(line, word)))
    };
    let code = production_code(source);
    code.lines().map(str::trim).filter(names_format).count()
}

#[test]
fn only_code_that_names_a_format_is_counted() {
    let ignored = "use a::Mode;\n// is_joint\nungrouped::open(Model, SharedTrees::Group);";
    assert_eq!(count_format_lines(ignored), 0);
    let counted = "if model.is_joint() {\nfn f(mode: Mode) {\nsdk::Trees::Joint => 1,";
    assert_eq!(count_format_lines(counted), 3);
    assert_eq!(count_format_lines("TreeLayout::Separate => 1,"), 1);
}

#[test]
fn only_dispatch_points_name_a_mode_or_a_kind_of_tree() {
    let mut listed = BTreeMap::from_iter(DISPATCH_POINTS.iter().copied());
    let mut violations = Vec::new();
    for file in production_files(&["coordinator", "node", "protocol", "shard"]) {
        let mut modules = file.trim_end_matches(".rs").split('/');
        if modules.any(|name| EXEMPT_MODULES.contains(&name) || name.ends_with("_tests")) {
            continue;
        }
        let found = count_format_lines(&read(&file));
        let expected = listed.remove(file.as_str()).unwrap_or(0);
        if found != expected {
            violations.push(format!("{file}: {found} lines, but {expected} are listed"));
        }
    }
    violations.extend(listed.keys().map(|file| format!("{file}: no such file")));
    assert_no_violations(
        "move new code for an earlier format into `ungrouped`, or lower the number in \
         DISPATCH_POINTS if there is less",
        &violations,
    );
}
