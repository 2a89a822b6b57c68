//! Reads the parts of a proof without layer groups, for `obelysk inspect`. With separate trees,
//! each segment has its own opening, except in mode 2.

use crate::cli::common::exit::Failure;
use crate::cli::proving::inspect::{GroupSizes, Parts, read_group, read_opening, read_spans};
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::groups::Group;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::ungrouped::read_segment;
use obelysk_sdk::Trees;

/// Returns the parts of a proof, unless it has layer groups.
pub(crate) fn parts(header: &Header) -> Option<Parts> {
    let trees = if header.is_joint() {
        Trees::Joint
    } else {
        Trees::Separate
    };
    (!header.is_grouped()).then(|| Parts {
        format: super::format_name(trees.name()),
        groups: None,
        // A joint root commits to many segments, so only the model tells their number.
        segments: (!header.is_joint()).then_some(header.roots.len()),
        root: |header, _, segment| header.value_root(segment),
        opening_name: |_| "all segments".to_owned(),
        read_group: if header.is_joint() {
            read_group
        } else {
            read_separate_trees
        },
    })
}

/// Reads all segments of a proof with separate trees, as one group.
fn read_separate_trees(
    model: &Registered,
    statement: &LazyStatement,
    group: &Group,
    reader: &mut Reader<'_>,
) -> Result<GroupSizes, Failure> {
    let spans = read_spans(model, statement, group, reader, |reader, circuit| {
        read_segment(reader, circuit, &model.opening(), statement.mode)
    })?;
    let opening = (!model.opens_each(statement.mode))
        .then(|| read_opening(model, &spans, reader))
        .transpose()?;
    Ok(GroupSizes { spans, opening })
}
