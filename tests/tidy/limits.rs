//! Compares the manual's tables of limits with the constants in the code.

use crate::{assert_no_violations, files, read};

const PAGE: &str = "docs/reference/limits.md";

/// Converts a value such as `1,024` or `16 MiB` to a count, bytes or seconds.
fn documented_value(cell: &str) -> Option<u64> {
    let (number, unit) = cell.split_once(' ').unwrap_or((cell, ""));
    let factor = match unit {
        "" | "s" => 1,
        "h" => 3_600,
        "days" => 86_400,
        "MiB" => 1 << 20,
        _ => return None,
    };
    Some(number.replace(',', "").parse::<u64>().ok()? * factor)
}

/// Evaluates integer literals, their products and a shift.
fn evaluate(expression: &str) -> Option<u64> {
    if let Some((value, shift)) = expression.split_once("<<") {
        return Some(evaluate(value)? << evaluate(shift)?);
    }
    expression
        .split('*')
        .map(|factor| factor.trim().replace('_', "").parse::<u64>().ok())
        .product()
}

/// Returns the value of the constant that a cell names, if its linked folder or file defines exactly one.
fn constant_value(cell: &str) -> Option<u64> {
    let (name, folder) = cell
        .strip_prefix("[`")?
        .strip_suffix(')')?
        .split_once("`](../../")?;
    let declaration = format!("const {name}:");
    let sources: String = if folder.ends_with(".rs") {
        read(folder)
    } else {
        files(folder, ".rs").iter().map(|file| read(file)).collect()
    };
    let [_, definition] = sources.split(&declaration).collect::<Vec<_>>()[..] else {
        return None;
    };
    evaluate(definition.split(['=', ';']).nth(1)?)
}

#[test]
fn documented_limits_equal_their_constants() {
    let page = read(PAGE);
    let rows: Vec<&str> = page
        .lines()
        .filter(|line| line.starts_with("| ") && !line.starts_with("| Limit |"))
        .collect();
    assert!(rows.len() > 30, "{PAGE} has lost its tables");
    let mut violations = Vec::new();
    for row in rows {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let actual = constant_value(cells[3]);
        if actual.is_none() || actual != documented_value(cells[2]) {
            violations.push(format!("{row}: the code has {actual:?}"));
        }
    }
    assert_no_violations("limits that differ from the code", &violations);
}
