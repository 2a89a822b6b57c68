//! Implements `obelysk key …`, which manages the API keys of `obelysk serve`.

use super::args::{KeyCommand, StateArgs};
use super::serve::state_folder;
use crate::cli::cluster::client_args::Quota;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_endpoint::keys::{KeyEntry, NewKey};

/// Runs `key …`.
pub(crate) fn run(out: &Out, home: &Home, command: KeyCommand) -> Result<(), Failure> {
    let key_file = |state_args: &StateArgs| {
        super::shared::key_file(&state_folder(home, state_args.state.as_ref()))
    };
    match command {
        KeyCommand::Create {
            name,
            ttl,
            model,
            per_minute,
            monthly_tokens,
            of: state_args,
        } => {
            let new_key = NewKey {
                name,
                ttl_s: ttl,
                models: model,
                per_minute: per_minute.unwrap_or(0),
                monthly_tokens: monthly_tokens.and_then(|Quota(quota)| quota),
            };
            let unknown_model = new_key.models.iter().find(|name| home.open(name).is_err());
            if let Some(name) = unknown_model {
                out.note(&format!(
                    "no model `{name}` is registered here: the key will work for it once it is \
                     registered"
                ));
            }
            let (secret, entry) = key_file(&state_args)?.create(new_key)?;
            print_new_key(out, &secret, &entry);
        }
        KeyCommand::Renew {
            key,
            of: state_args,
        } => {
            let (secret, entry) = key_file(&state_args)?.renew(&key)?;
            print_new_key(out, &secret, &entry);
        }
        KeyCommand::Update {
            key,
            monthly_tokens: Quota(quota),
            of: state_args,
        } => {
            let entry = key_file(&state_args)?.set_monthly_tokens(&key, quota)?;
            let KeyEntry { id, name, .. } = entry;
            out.json(&serde_json::json!({ "id": id, "name": name, "monthly_tokens": quota }));
            out.field("key", format_args!("{id} {name}"));
            let quota = quota.map(|quota| format!("{quota} tokens a month"));
            out.field("quota", quota.as_deref().unwrap_or("none"));
        }
        KeyCommand::Usage {
            period,
            of: state_args,
        } => {
            let state = state_folder(home, state_args.state.as_ref());
            super::key_usage::run(out, &state, &period)?;
        }
        KeyCommand::List { of: state_args } => {
            let quotas = key_file(&state_args)?.monthly_tokens()?;
            let keys = key_file(&state_args)?.read()?;
            let to_json = |key: &KeyEntry| {
                serde_json::json!({
                    "id": key.id, "name": key.name, "state": key_status(key), "created_unix_s": key.created_unix_s, "expires_unix_s": expiry_unix_s(key),
                    "models": key.models, "per_minute": (key.per_minute > 0).then_some(key.per_minute),
                    "monthly_tokens": quotas.get(&key.id),
                })
            };
            out.json(&keys.iter().map(to_json).collect::<Vec<_>>());
            keys.iter().for_each(|key| {
                out.line(format_args!(
                    "{}  {:8} {}",
                    key.id,
                    key_status(key),
                    key.name
                ))
            });
        }
        KeyCommand::Revoke {
            key,
            of: state_args,
        } => {
            let entry = key_file(&state_args)?.revoke(&key)?;
            out.json(&serde_json::json!({ "done": true }));
            out.line(format_args!("revoked {} {}", entry.id, entry.name));
        }
    }
    Ok(())
}

fn print_new_key(out: &Out, key: &str, entry: &KeyEntry) {
    out.json(&serde_json::json!({
        "key": key, "id": entry.id, "name": entry.name, "expires_unix_s": expiry_unix_s(entry), "models": entry.models,
        "per_minute": (entry.per_minute > 0).then_some(entry.per_minute),
    }));
    out.line(key);
    out.note("this is the only time that the key is shown; the server keeps its hash");
}

const fn expiry_unix_s(key: &KeyEntry) -> Option<u64> {
    if key.expires_unix_s == 0 {
        None
    } else {
        Some(key.expires_unix_s)
    }
}

fn key_status(key: &KeyEntry) -> &'static str {
    match key {
        key if key.revoked => "revoked",
        key if !key.is_active() => "expired",
        _ => "open",
    }
}
