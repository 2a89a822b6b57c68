//! Retains the choices that determine the on-chain keys of models without layer groups.

use crate::calls::{MAX_CALL, MAX_CARRIED, max_call_felts};
use crate::lists::{CallBudget, lists};
use crate::{Division, Program};
use obelysk_protocol::verifier::registered::Registered;

/// First felt of a descriptor in encoding 1. It names the encoding, the protocol version and the
/// hash suite.
const DESCRIPTOR_TAG: &[u8] = b"obelysk descriptor 1.2.2";
/// First felt of a descriptor in encoding 2, which is for models that encoding 1 cannot express.
const DESCRIPTOR_TAG_V2: &[u8] = b"obelysk descriptor 2.2.2";
/// First felt of a descriptor in encoding 3, which is encoding 2 for a model with joint trees.
const DESCRIPTOR_TAG_V3: &[u8] = b"obelysk descriptor 3.2.2";

/// Returns whether a model needs descriptor encoding 2 or later: it is an int16 decoder, its
/// programs have detached lists (parameter lists that are sent in calls of their own), or it has
/// joint trees.
#[must_use]
pub fn takes_second_encoding(model: &Registered, programs: &[Program]) -> bool {
    model.is_joint()
        || model.descriptor.int16().is_some()
        || programs.iter().flat_map(lists).any(|list| list.apart)
}

/// Returns the first felt of a descriptor, unless it needs encoding 4.
pub(crate) fn descriptor_tag(
    model: &Registered,
    programs: &[Program],
    division: &Division,
) -> Option<&'static [u8]> {
    if model.is_grouped() || division.has_parts() {
        None
    } else if model.is_joint() {
        Some(DESCRIPTOR_TAG_V3)
    } else if takes_second_encoding(model, programs) {
        Some(DESCRIPTOR_TAG_V2)
    } else {
        Some(DESCRIPTOR_TAG)
    }
}

/// Returns whether no segment may be divided. Format 2 has no parts, and format 3 has none if
/// every segment fits the network's limits.
pub(crate) fn keeps_whole_segments(model: &Registered, all_fit: impl FnOnce() -> bool) -> bool {
    !model.is_joint() || (!model.is_grouped() && all_fit())
}

/// Returns the size of a `segment` call. Only int16 decoders reserve space for a paymaster.
pub(crate) fn separate_call_budget(model: &Registered) -> CallBudget {
    CallBudget {
        max_felts: match model.descriptor.int16() {
            Some(_) => max_call_felts(MAX_CARRIED),
            None => MAX_CALL,
        },
        fixed_felts: 0,
        has_parts: false,
    }
}

/// Returns the number of value roots in a statement, if each segment has one.
pub(crate) fn separate_root_count(model: &Registered, programs: &[Program]) -> Option<usize> {
    (!model.is_joint()).then_some(programs.len())
}
