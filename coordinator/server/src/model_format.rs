//! Tells the layer groups of a registration from the segments of an earlier format.

use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::Registered;

/// Returns a model's layer groups, or `None` if each of its segments has its own items.
pub(crate) fn layer_groups(registered: &Registered) -> Option<Groups> {
    registered.is_grouped().then(|| registered.groups())
}
