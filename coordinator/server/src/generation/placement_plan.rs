//! Tells where a coordinator would place a model on machines that do not exist yet.

use std::ops::Range;
use std::time::Duration;

use obelysk_protocol::verifier::registered::Registered;

use super::ids::HostId;
use super::machines::{Machine, Plan, RouteRequest};
use super::placement::Candidate;
use super::routes::{Latency, Occupied, StageCandidate, weight_limit};
use super::shape::ModelShape;

/// The memory that the nodes of one process announce.
#[derive(Debug, Clone, Copy)]
pub struct MachineOffer {
    nodes: u32,
    node_memory_bytes: u64,
    weight_bytes: u64,
    sequence_bytes: u64,
    has_gpu: bool,
}

impl MachineOffer {
    /// Describes a process without GPUs. The last two sizes are those of its generating node.
    #[must_use]
    pub const fn new(
        nodes: u32,
        node_memory_bytes: u64,
        weight_bytes: u64,
        sequence_bytes: u64,
    ) -> Self {
        Self {
            nodes,
            node_memory_bytes,
            weight_bytes,
            sequence_bytes,
            has_gpu: false,
        }
    }

    /// Declares that the memory for weights is that of GPUs.
    #[must_use]
    pub const fn on_gpus(self) -> Self {
        Self {
            has_gpu: true,
            ..self
        }
    }

    fn machine(&self, first_id: u64, shape: &ModelShape) -> Machine {
        let latency = Latency {
            round_trip: Duration::ZERO,
            has_gpu: self.has_gpu,
        };
        let stage = StageCandidate {
            node: Candidate {
                speed: self.nodes.into(),
                weight_bytes: weight_limit(
                    shape,
                    latency,
                    self.weight_bytes,
                    self.node_memory_bytes,
                ),
                cached: 0..0,
            },
            latency,
            sequence_bytes: self.sequence_bytes,
            occupied: Occupied::default(),
        };
        let prover = |index| {
            let node = Candidate::prover(1, self.node_memory_bytes, 0..0);
            (HostId(first_id + u64::from(index)), node)
        };
        Machine {
            provers: (0..self.nodes.max(1)).map(prover).collect(),
            stage: Some((HostId(first_id), stage)),
        }
    }
}

/// The segments of one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MachinePlan {
    /// The segments that it generates with; they may be none.
    pub stage: Range<u32>,
    /// The segments that each of its nodes proves.
    pub shares: Vec<Range<u32>>,
}

/// The placement of a model after its first request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlacementPlan {
    /// One entry for each offer.
    pub machines: Vec<MachinePlan>,
    /// Whether every stage fits the memory that its machine offers for weights.
    pub fits: bool,
    /// The number of tokens for which every stage has host memory.
    pub max_tokens: usize,
    /// The most texts of the planned length that one route generates at once.
    pub max_texts: usize,
}

/// Places a model on machines whose nodes are equally fast, for a text of `tokens` tokens.
#[must_use]
pub fn plan_placement(model: &Registered, offers: &[MachineOffer], tokens: usize) -> PlacementPlan {
    let shape = ModelShape::from_registration(model);
    let machine = |(index, offer): (u64, &MachineOffer)| offer.machine(index << u32::BITS, &shape);
    let machines: Vec<Machine> = (0..).zip(offers).map(machine).collect();
    let request = RouteRequest {
        rows: tokens + shape.state_rows(),
        may_move_weights: shape.is_freely_moved(),
        ..RouteRequest::default()
    };
    let plan = Plan::new(&shape, &machines, request);
    let route = plan.routes.first().cloned().unwrap_or_default();
    let shares = plan.node_shares();
    let machine_plan = |machine: &Machine| MachinePlan {
        stage: machine.stage_in(&route),
        shares: machine
            .provers
            .keys()
            .map(|id| shares[id].clone())
            .collect(),
    };
    let machines: Vec<MachinePlan> = machines.iter().map(machine_plan).collect();
    let stages = machines.iter().zip(offers);
    let max_rows = stages
        .filter(|(machine, _)| !machine.stage.is_empty())
        .map(|(machine, offer)| shape.rows_within(&machine.stage, offer.sequence_bytes))
        .min()
        .unwrap_or(0);
    let texts_in_memory = max_rows / (tokens + shape.state_rows()).max(1);
    PlacementPlan {
        fits: !route.is_empty() && plan.nodes_to_fit.is_none(),
        max_tokens: max_rows.saturating_sub(shape.state_rows()),
        max_texts: texts_in_memory.min(super::deployment::MAX_RUNNING),
        machines,
    }
}
