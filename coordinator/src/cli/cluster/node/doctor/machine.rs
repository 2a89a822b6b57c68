//! Checks that this machine has enough disk space and memory, and a writable state folder.

use super::Check;
use crate::cli::common::home::{Home, name_of};
use crate::cli::common::output::format_size;
use obelysk_net::identity::ignores_modes;
use obelysk_node::resources::node_memory_needed;
use obelysk_protocol::circuit::BuildError;
use obelysk_runtime::machine;
use obelysk_runtime::models::model_folder::ModelFolder;
use std::path::Path;

/// Minimum free disk space. With less, only the weights of a toy model fit.
const MIN_FREE_DISK_BYTES: u64 = 1 << 30;
/// Token count for the memory estimate, the same as the default of `model validate`.
const ESTIMATE_TOKENS: usize = 128;

/// Returns the path itself if it exists, or else its nearest existing ancestor.
fn nearest_existing(path: &Path) -> &Path {
    path.ancestors()
        .find(|ancestor| ancestor.exists())
        .unwrap_or(Path::new("/"))
}

/// Checks the free disk space for models.
pub(crate) fn check_disk_space(root: &Path) -> Check {
    let existing = nearest_existing(root);
    match obelysk_model::fetch::space::free(existing) {
        Ok(free) if free >= MIN_FREE_DISK_BYTES => Check::passed(
            "disk",
            format_args!("{} free at {}", format_size(free), existing.display()),
        ),
        Ok(free) => {
            let detail = format!("{} free at {}", format_size(free), existing.display());
            Check::failed(
                "disk",
                detail,
                "free some, or put the home folder on another disk (`--home`)",
            )
        }
        Err(error) => {
            let detail = format!(
                "cannot read the free space at {}: {error}",
                existing.display()
            );
            Check::failed("disk", detail, "check that the disk is mounted")
        }
    }
}

/// Checks that a node identity could be stored, by creating an anonymous temporary file.
pub(crate) fn check_writable(state: &Path) -> Check {
    let existing = nearest_existing(state);
    match tempfile::tempfile_in(existing) {
        Ok(_) if ignores_modes(existing) => Check::warned(
            "writable",
            format_args!("{}, but its volume ignores file modes", existing.display()),
            "anyone who can mount that volume can read the node's key; if that matters, pass a \
             --state on another disk",
        ),
        Ok(_) => Check::passed("writable", existing.display()),
        Err(error) => {
            let remedy = "check owner, mode and mount of the folder, or pass another --state";
            Check::failed(
                "writable",
                format_args!("{}: {error}", existing.display()),
                remedy,
            )
        }
    }
}

/// Checks this machine's memory against the largest segment of each model. Without any models, it
/// only reports the available memory.
pub(crate) fn check_memory(home: &Home, models: &[String]) -> Vec<Check> {
    let names = if models.is_empty() {
        home.names()
    } else {
        models.to_vec()
    };
    if names.is_empty() {
        let machine::Memory { total, free } = machine::memory();
        let detail = format!(
            "{} of {} are free; a node is only assigned work that fits in its memory",
            format_size(free),
            format_size(total)
        );
        return vec![Check::passed("memory", detail)];
    }
    names
        .iter()
        .map(|name| check_model_memory(home, name, machine::memory()))
        .collect()
}

fn check_model_memory(home: &Home, name: &str, memory: machine::Memory) -> Check {
    let title = format!("memory for {name}");
    let folder = match home.open(name) {
        Ok(folder) => folder,
        Err(failure) => {
            return Check::failed(
                title,
                failure.error,
                "register the model again, or name others with --model",
            );
        }
    };
    match estimate_memory(&folder) {
        Ok(needed_bytes) => check_fit(title, needed_bytes, memory),
        Err(error) => Check::failed(title, error, "register the model again with this release"),
    }
}

/// Estimates the memory that a model's largest segment needs, in bytes. With layer groups, this
/// includes the rest of its group.
fn estimate_memory(folder: &ModelFolder) -> Result<u64, BuildError> {
    let model = &folder.registered;
    node_memory_needed(
        model,
        ESTIMATE_TOKENS.min(model.descriptor.positions() as usize),
    )
}

/// Returns a warning, with a remedy, if a node with `total` bytes of memory (0 if unknown) is too
/// small for a model and may never get work on it.
pub(crate) fn low_memory_warning(folder: &ModelFolder, total: u64) -> Option<String> {
    let needed_bytes = estimate_memory(folder)
        .ok()
        .filter(|needed_bytes| total > 0 && *needed_bytes > total)?;
    Some(format!(
        "the largest segment of {} takes about {} at {ESTIMATE_TOKENS} tokens, but this node has \
         {}: work that does not fit is not assigned to it; use a machine with more memory",
        name_of(folder),
        format_size(needed_bytes),
        format_size(total)
    ))
}

/// Fails if the required memory exceeds the machine's total, and warns if it exceeds the free
/// memory.
fn check_fit(title: String, needed_bytes: u64, memory: machine::Memory) -> Check {
    if memory.total == 0 {
        return Check::warned(
            title,
            "the operating system does not report the memory size",
            "check manually that there is enough memory",
        );
    }
    let needed_text = format_size(needed_bytes);
    let total = format_size(memory.total);
    let free = format_size(memory.free);
    let detail = format!(
        "its largest segment takes about {needed_text} at {ESTIMATE_TOKENS} tokens; {free} of \
         {total} are free"
    );
    if needed_bytes > memory.total {
        let remedy = "this machine is too small for that segment: use one with more memory, or \
                      choose smaller models (`--model`)";
        Check::failed(title, detail, remedy)
    } else if needed_bytes > memory.free {
        Check::warned(
            title,
            detail,
            "stop other processes before work starts, or the system may kill the node for lack of \
             memory",
        )
    } else {
        Check::passed(title, detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::cluster::node::doctor::Outcome;

    #[test]
    fn memory_check_compares_need_with_free_and_total() {
        let outcome = |needed_bytes, total, free| {
            check_fit(
                "m".to_owned(),
                needed_bytes,
                machine::Memory { total, free },
            )
            .outcome
        };
        assert_eq!(outcome(10, 20, 15), Outcome::Passed);
        assert_eq!(outcome(18, 20, 15), Outcome::Warned);
        assert_eq!(outcome(21, 20, 15), Outcome::Failed);
        assert_eq!(outcome(21, 0, 0), Outcome::Warned);
    }

    #[test]
    fn node_too_small_for_a_model_gets_a_warning() {
        let dir = tempfile::tempdir().expect("folder");
        let model =
            obelysk_node::calibration::open_or_create(dir.path()).expect("calibration model");
        assert_eq!(
            [0, 1 << 40].map(|total| low_memory_warning(&model, total)),
            [None, None]
        );
        assert!(
            low_memory_warning(&model, 1 << 10)
                .is_some_and(|warning| warning.contains("this node has 1.00 KiB"))
        );
    }

    #[test]
    fn unwritable_folder_fails() {
        let dir = tempfile::tempdir().expect("folder");
        assert_eq!(
            check_writable(&dir.path().join("a/b")).outcome,
            Outcome::Passed
        );
        assert_eq!(
            check_writable(Path::new("/proc/1")).outcome,
            Outcome::Failed
        );
    }
}
