//! Reads and writes files of token ids, with one JSON array per line. `--ids-out` writes them;
//! `--batch` and the `--prompt-ids` and `--completion-ids` options of `verify` read them.

use super::batch;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::write_private;
use std::path::Path;

/// Reads one list of token ids per line, skipping empty lines.
///
/// # Errors
/// The file cannot be read, or a line is not a list of token ids.
pub(crate) fn read(path: &Path) -> Result<Vec<Vec<u32>>, Failure> {
    let text = batch::read_text(path)?;
    // Tools that indent JSON spread a single list over many lines.
    if let Ok(ids) = serde_json::from_str(&text) {
        return Ok(vec![ids]);
    }
    let lines = text
        .lines()
        .enumerate()
        .filter(|(_, line)| !line.trim().is_empty());
    let parse_line = |(index, line): (usize, &str)| {
        let invalid_line_error = |error| {
            Failure::input(format!(
                "{}, line {}: not a list of token ids ({error})",
                path.display(),
                index + 1
            ))
        };
        serde_json::from_str(line).map_err(invalid_line_error)
    };
    lines.map(parse_line).collect()
}

/// Writes one line for each list.
///
/// # Errors
/// The file cannot be written.
pub(crate) fn write<'a>(
    path: &Path,
    lists: impl IntoIterator<Item = &'a [u32]>,
) -> Result<(), Failure> {
    let lines: Vec<String> = lists.into_iter().map(|ids| format!("{ids:?}\n")).collect();
    write_private(path, lines.concat().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_id_files_round_trip() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ids");
        let lists = [vec![1, 2, u32::MAX], vec![], vec![0]];
        write(&path, lists.iter().map(Vec::as_slice)).unwrap();
        assert_eq!(
            std::fs::read_to_string(&path).unwrap(),
            "[1, 2, 4294967295]\n[]\n[0]\n"
        );
        assert_eq!(read(&path).unwrap(), lists);
        std::fs::write(&path, "[1]\n\n{}\n").unwrap();
        assert!(
            read(&path)
                .unwrap_err()
                .error
                .to_string()
                .contains("line 3")
        );
    }
}
