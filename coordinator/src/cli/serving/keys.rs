//! Implements `obelysk key …`, which manages the API keys of `obelysk serve`.

use super::args::{KeyCommand, StateArgs};
use super::serve::state_folder;
use crate::cli::cluster::client_args::Quota;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_endpoint::keys::{KeyEntry, NewKey, Quotas};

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
            monthly_proved_tokens,
            operator,
            of: state_args,
        } => {
            let quotas = Quotas {
                monthly_tokens: changed(None, monthly_tokens),
                monthly_proved_tokens: changed(None, monthly_proved_tokens),
            };
            let new_key = NewKey {
                name,
                ttl_s: ttl,
                models: model,
                per_minute: per_minute.unwrap_or(0),
                quotas,
                is_operator: operator,
            };
            let unknown_model = new_key.models.iter().find(|name| home.open(name).is_err());
            if let Some(name) = unknown_model {
                out.note(&format!(
                    "no model `{name}` is registered here: the key will work for it once it is \
                     registered"
                ));
            }
            let (secret, entry) = key_file(&state_args)?.create(new_key)?;
            print_new_key(out, &secret, &entry, quotas);
        }
        KeyCommand::Renew {
            key,
            of: state_args,
        } => {
            let file = key_file(&state_args)?;
            // The secret is shown only once, so nothing may fail between its creation and its output.
            let mut keys = file.read_with_quotas()?.into_iter();
            let (secret, entry) = file.renew(&key)?;
            let quotas = keys.find_map(|(other, quotas)| (other.id == entry.id).then_some(quotas));
            print_new_key(out, &secret, &entry, quotas.unwrap_or_default());
        }
        KeyCommand::Update {
            key,
            monthly_tokens,
            monthly_proved_tokens,
            of: state_args,
        } => {
            let change = |old: Quotas| Quotas {
                monthly_tokens: changed(old.monthly_tokens, monthly_tokens),
                monthly_proved_tokens: changed(old.monthly_proved_tokens, monthly_proved_tokens),
            };
            let (entry, quotas) = key_file(&state_args)?.change_quotas(&key, change)?;
            out.json(&entry.json(quotas));
            out.field("key", format_args!("{} {}", entry.id, entry.name));
            out.field("quota", describe(quotas).as_deref().unwrap_or("none"));
        }
        KeyCommand::Usage {
            period,
            of: state_args,
        } => {
            let state = state_folder(home, state_args.state.as_ref());
            super::key_usage::run(out, &state, &period)?;
        }
        KeyCommand::List { of: state_args } => {
            let keys = key_file(&state_args)?.read_with_quotas()?;
            let described = keys.iter().map(|(key, quotas)| key.json(*quotas));
            out.json(&described.collect::<Vec<_>>());
            for (key, quotas) in keys {
                let role = key.operator.then(|| "operator".to_owned());
                let note = role.or_else(|| describe(quotas));
                let note = note.map(|it| format!(" ({it})")).unwrap_or_default();
                out.line(format_args!(
                    "{}  {:8} {}{note}",
                    key.id,
                    key.state(),
                    key.name
                ));
            }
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

fn print_new_key(out: &Out, key: &str, entry: &KeyEntry, quotas: Quotas) {
    let mut json = entry.json(quotas);
    json["key"] = key.into();
    out.json(&json);
    out.line(key);
    out.note("this is the only time that the key is shown; the server keeps its hash");
}

/// Returns the quota that a flag gives, or without the flag the `old` one.
fn changed(old: Option<u64>, flag: Option<Quota>) -> Option<u64> {
    flag.map_or(old, |Quota(quota)| quota)
}

/// Describes a key's quotas, if it has any.
fn describe(quotas: Quotas) -> Option<String> {
    let parts = [
        (quotas.monthly_tokens).map(|quota| format!("{quota} tokens")),
        (quotas.monthly_proved_tokens).map(|quota| format!("{quota} proved tokens")),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    (!parts.is_empty()).then(|| format!("{} a month", parts.join(" and ")))
}
