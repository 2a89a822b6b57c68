//! Implements `strftime_now` for chat templates. It uses UTC, so the date is the same on every
//! machine.

use chrono::DateTime;
use minijinja::{Error, ErrorKind};
use std::time::{SystemTime, UNIX_EPOCH};

/// The supported directives, which chrono formats exactly as Python does in the C locale.
const DIRECTIVES: &str = "YymdeBbhAawjHIpMSFDxTXR%";

/// Returns the current Unix time in seconds.
pub fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_secs())
}

/// Formats the Unix time `seconds` with the directives of Python's `strftime`. The `%-` prefix
/// removes leading zeros and padding from a number.
///
/// # Errors
/// Fails on an unsupported directive.
pub(crate) fn strftime(seconds: u64, format: &str) -> Result<String, Error> {
    let mut out = String::new();
    let mut chars = format.chars().peekable();
    while let Some(ch) = chars.next() {
        if ch != '%' {
            out.push(ch);
            continue;
        }
        let unpadded = chars.next_if_eq(&'-').is_some();
        let code = chars.next();
        let Some(expansion) = code.and_then(|code| expand_directive(seconds, code)) else {
            let code = code.map(String::from).unwrap_or_default();
            let text = format!(
                "strftime_now does not support %{}{code}",
                if unpadded { "-" } else { "" }
            );
            return Err(Error::new(ErrorKind::InvalidOperation, text));
        };
        let trimmed = expansion.trim_start_matches(['0', ' ']);
        out.push_str(match trimmed {
            _ if !unpadded => &expansion,
            "" => "0",
            trimmed => trimmed,
        });
    }
    Ok(out)
}

/// Expands one directive, or returns `None` if it is not supported.
fn expand_directive(seconds: u64, code: char) -> Option<String> {
    let time = DateTime::from_timestamp(seconds.try_into().ok()?, 0)?;
    DIRECTIVES
        .contains(code)
        .then(|| time.format(&format!("%{code}")).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_timestamps_are_formatted_correctly() {
        // Expected values come from `date --utc --date=@N`.
        for (seconds, text) in [
            (0, "01 Jan 1970 Thursday 00:00:00"),
            (951_782_400, "29 Feb 2000 Tuesday 00:00:00"),
            (1_000_000_000, "09 Sep 2001 Sunday 01:46:40"),
            (1_709_164_799, "28 Feb 2024 Wednesday 23:59:59"),
            (1_735_689_599, "31 Dec 2024 Tuesday 23:59:59"),
            (4_107_542_400, "01 Mar 2100 Monday 00:00:00"),
        ] {
            assert_eq!(strftime(seconds, "%d %b %Y %A %H:%M:%S").unwrap(), text);
        }
        assert_eq!(
            strftime(0, "%y-%m %B %a 100%%").unwrap(),
            "70-01 January Thu 100%"
        );
        let format = "%F %T|%D %R|%-d.%-m.%-y %-H|%I %p|%e|%j|%-j|%w";
        assert_eq!(
            strftime(951_782_400, format).unwrap(),
            "2000-02-29 00:00:00|02/29/00 00:00|29.2.0 0|12 AM|29|060|60|2"
        );
        assert_eq!(
            strftime(1_735_689_599, format).unwrap(),
            "2024-12-31 23:59:59|12/31/24 23:59|31.12.24 23|11 PM|31|366|366|2"
        );
    }

    #[test]
    fn locale_directives_follow_the_c_locale() {
        assert_eq!(
            strftime(1_000_000_000, "%x %X %h|%e|%-e").unwrap(),
            "09/09/01 01:46:40 Sep| 9|9"
        );
    }

    #[test]
    fn error_names_the_unknown_directive() {
        assert!(strftime(0, "%Q").unwrap_err().to_string().contains("%Q"));
        assert!(strftime(0, "%-Q").unwrap_err().to_string().contains("%-Q"));
        assert!(strftime(0, "%").is_err());
    }
}
