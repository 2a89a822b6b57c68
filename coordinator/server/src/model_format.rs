//! Tells a model with layer groups from one whose whole proof one node makes.

use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::Registered;

/// Returns a model's layer groups, or `None` if one node makes its whole proof.
pub(crate) fn layer_groups(registered: &Registered) -> Option<Groups> {
    registered.is_grouped().then(|| registered.groups())
}
