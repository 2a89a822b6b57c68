//! The placement service reports to administrators which node holds which segments (embedding,
//! layers and head) of which model. Each empty request is answered with one frame.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::supply::Obstacle;
use super::{LeaderStream, ServiceError, receive, send};
use crate::error::TransportError;
use crate::identity::Id;

/// The service's name.
pub const SERVICE: &str = "placement/1";

/// The segments of one model that are assigned to one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Share {
    /// The model's id.
    pub model: Option<Id<32>>,
    /// The model's name, if it has one.
    pub model_name: Option<String>,
    /// Total number of segments in the model.
    pub model_segments: u32,
    /// The node's id.
    pub node: Option<Id<32>>,
    /// The node's name.
    pub node_name: String,
    /// The segments that the node is assigned to prove.
    pub segments: Range<u32>,
    /// Number of assigned segments that the node has loaded.
    pub loaded: u32,
    /// Number of assigned segments that are resident in the node's memory.
    pub resident: u32,
    /// The reason why the node was excluded, if it was.
    pub failure: Option<String>,
    /// The same reason as a type.
    #[serde(default)]
    pub obstacle: Option<Obstacle>,
    /// The replica in which the node generates, if any.
    #[serde(default)]
    pub replica: Option<u32>,
    /// The segments that the node runs in that replica.
    #[serde(default)]
    pub stage: Range<u32>,
    /// Number of those segments that are resident in the node's memory.
    #[serde(default)]
    pub stage_resident: u32,
    /// Set if the stage that the node has, or would get, is too large for its GPUs: the reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_reason: Option<String>,
}

/// Returns the shares of all nodes in all models.
///
/// # Errors
/// [`ServiceError`] if the connection broke or the response is invalid.
pub async fn shares(stream: &mut LeaderStream) -> Result<Vec<Share>, ServiceError> {
    send(&mut stream.send, &(), &[]).await?;
    Ok(receive(&mut stream.recv, 0)
        .await?
        .ok_or(TransportError::Truncated("before the placement"))?
        .0)
}
