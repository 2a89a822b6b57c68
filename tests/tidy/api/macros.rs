//! Finds the public methods and constants that a call of a `macro_rules!` macro declares.
//!
//! The macro must be defined in the module that calls it. A name that is a parameter of the macro
//! stands for the first identifier of each argument, where semicolons separate the arguments.

use proc_macro2::{TokenStream, TokenTree};

pub struct Expansion {
    /// The macro's name.
    pub name: String,
    /// The type for which the macro writes an inherent `impl` block.
    pub owner: Option<String>,
    /// The public functions and constants, each as a name and a kind.
    pub members: Vec<String>,
    pub has_public_items: bool,
}

/// Returns all tokens as text, without their brackets.
fn flatten(tokens: TokenStream) -> Vec<String> {
    let texts = |token| match token {
        TokenTree::Group(group) => flatten(group.stream()),
        other => vec![other.to_string()],
    };
    tokens.into_iter().flat_map(texts).collect()
}

fn argument_names(call: &syn::Macro) -> Vec<String> {
    let tokens = Vec::from_iter(call.tokens.clone());
    tokens
        .split(|token| matches!(token, TokenTree::Punct(mark) if mark.as_char() == ';'))
        .filter_map(|argument| argument.iter().find(|it| matches!(it, TokenTree::Ident(_))))
        .map(TokenTree::to_string)
        .collect()
}

/// Describes what a call declares. `siblings` are the items of the calling module.
pub fn expand(call: &syn::Macro, siblings: &[syn::Item]) -> Expansion {
    let name = &call.path.segments.last().expect("a name").ident;
    let definition = siblings.iter().find_map(|item| match item {
        syn::Item::Macro(it) if it.ident.as_ref() == Some(name) => Some(it.mac.tokens.clone()),
        _ => None,
    });
    // Another module's macro is taken to pass its arguments through, as `thread_local!` does.
    let body = flatten(definition.unwrap_or_else(|| call.tokens.clone()));
    let body: Vec<&str> = body.iter().map(String::as_str).collect();
    let mut expansion = Expansion {
        name: name.to_string(),
        owner: None,
        members: Vec::new(),
        has_public_items: false,
    };
    for start in 0..body.len() {
        let (kind, member) = match body[start..] {
            ["impl", owner, next, ..] if owner.starts_with(char::is_uppercase) && next != "for" => {
                expansion.owner = Some(owner.to_owned());
                continue;
            }
            ["pub", "const", "fn", member, ..] | ["pub", "fn", member, ..] => ("method", member),
            ["pub", "const", member, ..] => ("const", member),
            ["pub", next, ..] => {
                expansion.has_public_items |= !["crate", "super", "in"].contains(&next);
                continue;
            }
            _ => continue,
        };
        let names = match member {
            "$" => argument_names(call),
            _ => vec![member.to_owned()],
        };
        let members = names.iter().map(|name| format!("{name} {kind}"));
        expansion.members.extend(members);
        expansion.has_public_items = true;
    }
    expansion
}
