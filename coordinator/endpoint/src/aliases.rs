//! Reads the further names under which a server offers its models.

use crate::config::EndpointError;
use crate::service::MODEL_ID_PREFIX;

/// Maximum length of such a name.
const MAX_ALIAS_BYTES: usize = 256;

/// A further name of a model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Alias {
    pub name: String,
    /// The model's own name, which API keys and metrics use.
    pub model: String,
}

/// Reads the setting `served_model_names`, given the own names of the served `models`.
pub(crate) fn parse(settings: &[String], models: &[&str]) -> Result<Vec<Alias>, EndpointError> {
    let mut aliases: Vec<Alias> = Vec::new();
    for setting in settings {
        let invalid = |problem: &str| EndpointError::Config {
            field: "served_model_names",
            cause: format!("has {setting:?}, {problem}"),
        };
        let (model, name) = match (setting.split_once('='), models) {
            (Some((model, name)), _) if models.contains(&model) => (model, name),
            (None, [model]) => (*model, setting.as_str()),
            _ => {
                let models = models.join(", ");
                return Err(invalid(&format!(
                    "which names no served model: write MODEL=NAME, with one of {models}"
                )));
            }
        };
        if !(1..=MAX_ALIAS_BYTES).contains(&name.len())
            || name.chars().any(char::is_control)
            || name.starts_with(MODEL_ID_PREFIX)
        {
            return Err(invalid(&format!(
                "but a name has 1 to {MAX_ALIAS_BYTES} bytes of printable text, and does not begin \
                 with `{MODEL_ID_PREFIX}`"
            )));
        }
        if name == model {
            continue;
        }
        if models.contains(&name) || aliases.iter().any(|alias| alias.name == name) {
            return Err(invalid("but a model has that name already"));
        }
        aliases.push(Alias {
            name: name.to_owned(),
            model: model.to_owned(),
        });
    }
    Ok(aliases)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(settings: &str, models: &[&str]) -> Result<String, String> {
        let settings: Vec<String> = settings.split(' ').map(str::to_owned).collect();
        let aliases = parse(&settings, models).map_err(|error| error.to_string())?;
        let describe = |alias: &Alias| format!("{} is {};", alias.name, alias.model);
        Ok(aliases.iter().map(describe).collect())
    }

    #[test]
    fn each_name_stands_for_one_model() {
        assert_eq!(read("acme/M-7B a", &["a"]).unwrap(), "acme/M-7B is a;");
        assert_eq!(read("b=x a=y=z", &["a", "b"]).unwrap(), "x is b;y=z is a;");
        for (settings, expected) in [
            ("x", "write MODEL=NAME"),
            ("c=x", "write MODEL=NAME"),
            ("a=b", "already"),
            ("a=x b=x", "already"),
            ("a=", "printable"),
            ("a=x\n", "printable"),
            ("a=obk:00", "printable"),
        ] {
            let error = read(settings, &["a", "b"]).unwrap_err();
            assert!(error.contains(expected), "{settings}: {error}");
        }
    }
}
