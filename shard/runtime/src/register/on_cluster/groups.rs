//! Has the nodes commit the weights of a registration's layer groups. One node builds a group's
//! whole tree and returns only digests. The nodes that later prove the group rebuild the tree.

use super::driver::Driver;
use super::pipeline::invalid_output;
use crate::Error;
use crate::register::GroupDigests;
use crate::register::tasks::TaskSpec;
use obelysk_net::service::task_jobs::{self, Input};
use obelysk_net::service::tasks::Blob;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::encode::encode;
use obelysk_protocol::verifier::groups::Groups;

/// Commits the groups of a model whose segments' files are `weights`.
pub fn commit(
    driver: &mut Driver<'_>,
    suite: u8,
    descriptor: &Descriptor,
    groups: &Groups,
    weights: &[Blob],
) -> Result<Vec<GroupDigests>, Error> {
    let descriptor = driver.add_input(encode(descriptor));
    let mut tasks = Vec::new();
    for (index, segments) in groups.ranges().iter().enumerate() {
        let files = weights[segments.clone()].iter().copied().map(Input::Blob);
        tasks.push(task_jobs::Step {
            label: format!("committing group {index}"),
            spec: serde_json::to_string(&TaskSpec::GroupTree {
                suite,
                first_segment: segments.start,
            })?,
            inputs: std::iter::once(descriptor).chain(files).collect(),
            output_count: 1,
            max_output_bytes: GroupDigests::encoded_len(segments.len()) as u64,
            segment: None,
        });
    }
    let results = driver.run("committing weights", &tasks)?;
    let mut all = Vec::new();
    for (outputs, segments) in results.iter().zip(groups.ranges()) {
        let digests = GroupDigests::decode(&driver.download(outputs[0])?, segments.len());
        all.push(digests.ok_or_else(|| invalid_output("a group's digests"))?);
    }
    Ok(all)
}
