//! Restores the spaces that a client removes when it parses a call's arguments and prints them again.
//!
//! pydantic-ai and clients in JavaScript return compact JSON, whatever the model wrote. Models write
//! a space after each colon and comma, as their templates do.

use serde_json::Value;

/// Gives those spaces to each call in `messages` whose arguments are a text of compact JSON.
pub(crate) fn restore_spaces(messages: &mut [Value]) {
    let lists = (messages.iter_mut()).filter_map(|it| it.get_mut("tool_calls")?.as_array_mut());
    for call in lists.flatten() {
        if let Value::String(text) = &mut call["function"]["arguments"]
            && let Some(spaced) = with_spaces(text)
        {
            *text = spaced;
        }
    }
}

/// Returns `None` if the JSON has any white space outside its strings.
fn with_spaces(json: &str) -> Option<String> {
    let mut spaced = String::new();
    let mut is_in_string = false;
    let mut letters = json.chars();
    while let Some(letter) = letters.next() {
        spaced.push(letter);
        match letter {
            '"' => is_in_string = !is_in_string,
            '\\' => spaced.extend(letters.next()),
            _ if is_in_string => {}
            ':' | ',' => spaced.push(' '),
            _ if letter.is_whitespace() => return None,
            _ => {}
        }
    }
    Some(spaced)
}
