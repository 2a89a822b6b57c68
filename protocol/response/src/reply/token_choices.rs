//! Reads `token_choices`, which limits each position of an answer to some token ids. Unlike the
//! other constraints, it changes neither the prompt nor the way in which a reply is read.

use super::abilities::Abilities;
use super::error::RequestError;
use super::fields::Fields;
use super::response_format;
use crate::schema::Constraint;

/// The parameter's name.
pub const NAME: &str = "token_choices";

/// Consumes the parameter if the model can obey it. Otherwise it stays in `fields`, which refuses it.
pub fn take(fields: &mut Fields, abilities: Abilities) -> Result<Option<Constraint>, RequestError> {
    if fields.effective(NAME).is_none() || !(abilities.can_constrain && abilities.can_compose) {
        return Ok(None);
    }
    if response_format::is_structured(fields) {
        let problem = "cannot be combined with structured output: an answer has one constraint";
        return Err(RequestError::invalid_value(NAME, problem));
    }
    let positions = fields.require(NAME, "a list with a list of token ids for each position")?;
    Ok(Some(Constraint::tokens(positions)?))
}
