//! Quotes the arguments of the commands that are printed for the user to copy.

use std::ffi::OsStr;

/// Quotes an argument so that a shell reads it back unchanged.
pub(crate) fn quote(arg: impl AsRef<OsStr>) -> String {
    let text = arg.as_ref().to_string_lossy();
    if !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_alphanumeric() || "-_./:=,@%+".contains(c))
    {
        return text.into_owned();
    }
    if !text.contains(char::is_control) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let escaped = |c: char| match c {
        '\'' | '\\' => format!("\\{c}"),
        c if c.is_ascii_control() => format!("\\x{:02x}", u32::from(c)),
        c => c.to_string(),
    };
    format!("$'{}'", text.chars().map(escaped).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_arguments_round_trip_through_bash() {
        let arguments = [
            "plain",
            "",
            "two words",
            "it's",
            "a\"b$c`d\\e",
            "line\nbreak 'and' \\n",
            "\u{1b}[31m",
            "ä",
            "--prompt=x y",
        ];
        let line = arguments.map(quote).join(" ");
        let script = format!("printf '%s\\0' {line}");
        let output = std::process::Command::new("bash")
            .args(["--norc", "-c", &script])
            .output()
            .expect("bash is installed");
        let printed = String::from_utf8(output.stdout).unwrap();
        assert_eq!(
            printed.split_terminator('\0').collect::<Vec<_>>(),
            arguments
        );
    }
}
