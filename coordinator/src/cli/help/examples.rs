//! Reads the examples of each command from `examples.txt`.

/// Example command lines, each under a `[command]` line.
pub(super) const TABLE: &str = include_str!("examples.txt");

/// Returns the example command lines of the command at `path`, such as `model register`. The
/// top-level command has the empty path.
pub(crate) fn examples(path: &str) -> impl Iterator<Item = &'static str> + use<> {
    let title = format!("[{path}]");
    TABLE
        .lines()
        .skip_while(move |line| *line != title)
        .skip(1)
        .take_while(|line| line.starts_with("obelysk "))
}
