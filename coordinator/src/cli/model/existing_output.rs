//! Recognises the output of an earlier run of `model fetch` or `model quantise`, so that a script
//! can repeat them. No other folder is accepted, and none is overwritten.

use crate::cli::common::exit::Failure;
use obelysk_model::fetch::{self, FileDigest, Record, Source};
use std::path::Path;

/// Returns the record of the download in `dest`, after checking its source and every file.
pub fn fetched(source: &Source, dest: &Path) -> Result<Record, Failure> {
    let record = Record::read(dest).ok().flatten();
    let record = record.ok_or_else(|| occupied(dest, "it is not a fetched model"))?;
    if record.source != source.label() {
        return Err(occupied(
            dest,
            &format!("it was fetched from {}", record.source),
        ));
    }
    if let Some(file) = record.files.iter().find(|file| !contains(dest, file)) {
        return Err(occupied(dest, &format!("its {} has changed", file.name)));
    }
    // A folder's label is only its name, and its files can change at any time.
    if let Source::Folder(folder) = source
        && (fetch::selected_files(folder).map_or(true, |names| names.len() != record.files.len())
            || !record.files.iter().all(|file| contains(folder, file)))
    {
        return Err(occupied(dest, "it differs from the source"));
    }
    Ok(record)
}

/// Renames the folder `new` to `dest`, unless `dest` has all its files already.
pub fn install(new: &Path, dest: &Path) -> Result<(), Failure> {
    if !dest.exists() {
        Ok(std::fs::rename(new, dest)?)
    } else if digests(new)?.iter().all(|file| contains(dest, file)) {
        Ok(())
    } else {
        Err(occupied(dest, "it holds another model"))
    }
}

/// Returns the error for an output folder that cannot be used.
pub fn occupied(dest: &Path, reason: &str) -> Failure {
    Failure::input(format!(
        "{} already exists, and {reason}; remove it or choose another folder",
        dest.display()
    ))
}

fn contains(folder: &Path, file: &FileDigest) -> bool {
    fetch::digest(&folder.join(&file.name), &file.name).is_ok_and(|found| found == *file)
}

/// Returns the digests of all files below a folder, sorted by their paths inside it.
pub fn digests(folder: &Path) -> Result<Vec<FileDigest>, Failure> {
    let mut files = Vec::new();
    let mut pending = vec![std::path::PathBuf::new()];
    while let Some(inner) = pending.pop() {
        for entry in std::fs::read_dir(folder.join(&inner))? {
            let entry = entry?;
            let name = inner.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                pending.push(name);
            } else {
                files.push(fetch::digest(&entry.path(), &name.to_string_lossy())?);
            }
        }
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}
