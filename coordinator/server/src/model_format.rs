//! Tells the present formats of registrations and statements from earlier ones.

use obelysk_protocol::circuit::{PublicInput, lists};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::Registered;

/// Returns a model's layer groups, or `None` if each of its segments has its own items.
pub(crate) fn layer_groups(registered: &Registered) -> Option<Groups> {
    registered.is_grouped().then(|| registered.groups())
}

/// Returns whether nodes before release 0.2.2 cannot read a statement. They read any other format,
/// however large it is.
pub(crate) fn needs_upgraded_nodes(statement: &PublicInput) -> bool {
    lists::format(statement) >= Some(lists::DECODING_FORMAT)
}
