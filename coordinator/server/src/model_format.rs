//! Tells the present formats of registrations and statements from earlier ones.

use obelysk_protocol::circuit::{PublicInput, lists};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::Registered;

/// Returns a model's layer groups, or `None` if each of its segments has its own items.
pub(crate) fn layer_groups(registered: &Registered) -> Option<Groups> {
    registered.is_grouped().then(|| registered.groups())
}

/// Returns whether nodes before release 0.3.0 may be unable to read a statement. They read any other format,
/// however large it is.
pub(crate) fn needs_upgraded_nodes(statement: &PublicInput) -> bool {
    lists::format(statement) >= Some(lists::DECODING_FORMAT)
}

/// Returns whether a node of this release reads every job. Its hello says so before it gets any item,
/// and also if it opens no stage stream.
pub(crate) fn is_upgraded(release: &str) -> bool {
    let numbers = release
        .split(['.', '-', '+'])
        .map_while(|part| part.parse::<u32>().ok());
    numbers.ge([0, 3, 0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        let upgraded = ["0.3.0", "0.3.0+abc", "0.10.0", "1.0.0"];
        assert!(upgraded.into_iter().all(is_upgraded));
        assert!(!["0.2.2", "0.1.9", "", "x"].into_iter().any(is_upgraded));
    }
}
