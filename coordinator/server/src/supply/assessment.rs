//! Decides for each node and workload whether the node can do it, and why not. It is a pure
//! function of facts gathered at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::devices::{DeviceReport, StageMode, StageReport};
use obelysk_net::service::supply::{Fitness, ModelSupply, NodeSupply, Obstacle, Overview, Problem};

use super::inventory::Node;
use super::workload::{Kind, Workload};

/// A node that has not announced an ability after this time lacks it.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(10);
/// Maximum number of causes in one explanation, which must fit a message.
const MAX_CAUSES: usize = 4;

/// The properties of a pushed or wanted model that the assessment uses.
#[derive(Debug, Clone, Default)]
pub(super) struct Model {
    pub(super) name: Option<String>,
    pub(super) is_pushed: bool,
    pub(super) can_generate: bool,
}

/// Whether a node can do a workload.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    Capable,
    /// It does not offer the model, but may be about to.
    Unknown,
    Unfit(Obstacle),
}

impl Verdict {
    fn into_obstacle(self) -> Option<Obstacle> {
        match self {
            Self::Unfit(obstacle) => Some(obstacle),
            Self::Capable | Self::Unknown => None,
        }
    }
}

/// The nodes that take work, and the work that is wanted of them.
#[derive(Debug, Default)]
pub(super) struct Assessment {
    pub(super) nodes: Vec<Node>,
    pub(super) models: BTreeMap<Id<32>, Model>,
    /// The work that is queued, or was within `scale_settle_s`.
    pub(super) workloads: Vec<Workload>,
    /// The nodes that are left out of a model's generation.
    pub(super) stage_obstacles: BTreeMap<(NodeKeyId, Id<32>), Obstacle>,
    /// The nodes whose GPUs are too small for their stage of a model, with the reason.
    pub(super) cpu_stages: BTreeMap<(NodeKeyId, Id<32>), String>,
    /// The text with which the names of autoscaled nodes begin.
    pub(super) machine_prefix: String,
    /// Number of permanent nodes that are expected to reconnect after a change of leader.
    pub(super) returning_nodes: u32,
    /// The wanted models that no node has, or will have unless they are pushed.
    pub(super) hopeless_models: BTreeSet<Id<32>>,
}

impl Assessment {
    /// Returns whether `obelysk cluster autoscale` did not start this node.
    pub(super) fn is_permanent(&self, node: &Node) -> bool {
        !node.name.starts_with(&self.machine_prefix)
    }

    /// Returns whether a node has a model's files, or can store them.
    fn possession(&self, node: &Node, id: Id<32>) -> Verdict {
        let report = node.offer.report.as_ref();
        if let Some(obstacle) = report.and_then(|report| report.obstacles.get(&id)) {
            return Verdict::Unfit(obstacle.clone());
        }
        if node.offer.models.contains(&id.0) {
            return Verdict::Capable;
        }
        if let Some(obstacle) = report.and_then(|report| report.fixed_models.clone()) {
            return Verdict::Unfit(obstacle);
        }
        match self.models.get(&id) {
            Some(model) if !model.is_pushed => Verdict::Unfit(Obstacle::NotPushed),
            _ => Verdict::Unknown,
        }
    }

    fn verdict(&self, node: &Node, workload: &Workload) -> Verdict {
        let (model, obstacle) = match workload.kind {
            Kind::Prove { model, .. } => (model, memory_obstacle(node, workload)),
            Kind::Generate { model } => (model, self.stage_obstacle(node, model)),
            // Only nodes that download models take part.
            Kind::Register => {
                let report = node.offer.report.as_ref();
                return report.map_or(Verdict::Unknown, |report| {
                    let obstacle = report.fixed_models.clone();
                    obstacle.map_or(Verdict::Capable, Verdict::Unfit)
                });
            }
        };
        match (self.possession(node, model), obstacle) {
            (Verdict::Capable | Verdict::Unknown, Some(obstacle)) => Verdict::Unfit(obstacle),
            (verdict, _) => verdict,
        }
    }

    fn stage_obstacle(&self, node: &Node, model: Id<32>) -> Option<Obstacle> {
        if !node.offer.has_stages && node.connected_for >= ANNOUNCEMENT_TIME {
            return Some(Obstacle::NoStages);
        }
        self.stage_obstacles.get(&(node.key, model)).cloned()
    }

    /// Returns whether nothing is known that keeps a node from doing all of a workload.
    pub(super) fn counts_for(&self, node: &Node, workload: &Workload) -> bool {
        !matches!(self.verdict(node, workload), Verdict::Unfit(_))
    }

    /// Returns whether more machines would not help with a workload: some are connected, and no node
    /// can do any of it.
    pub(super) fn defeats_machines(&self, workload: &Workload) -> bool {
        let easiest = workload.easiest();
        self.nodes.iter().any(|node| !self.is_permanent(node))
            && !self
                .nodes
                .iter()
                .any(|node| self.counts_for(node, &easiest))
    }

    /// Returns whether a node can prove at least the smallest of a model's recent jobs.
    fn proves_any(&self, node: &Node, id: Id<32>) -> bool {
        let is_job =
            |work: &&Workload| matches!(work.kind, Kind::Prove { model, .. } if model == id);
        let mut jobs = self.workloads.iter().filter(is_job);
        jobs.any(|work| self.counts_for(node, &work.easiest()))
    }

    /// Returns the number of nodes that can prove at least the smallest of a model's recent jobs.
    pub(super) fn provers(&self, id: Id<32>) -> u32 {
        let provers = self.nodes.iter().filter(|node| self.proves_any(node, id));
        provers.count() as u32
    }

    fn fitness(&self, node: &Node) -> Fitness {
        let verdicts: Vec<Verdict> = (self.workloads.iter())
            .map(|workload| self.verdict(node, &workload.easiest()))
            .collect();
        let is_fault =
            |verdict: &Verdict| matches!(verdict, Verdict::Unfit(obstacle) if obstacle.is_fault());
        if verdicts.contains(&Verdict::Capable) {
            Fitness::Capable
        } else if verdicts.is_empty() || verdicts.contains(&Verdict::Unknown) {
            Fitness::Unknown
        } else if verdicts.iter().any(is_fault) {
            Fitness::Faulty
        } else {
            Fitness::Unfit
        }
    }

    /// Returns whether pushing a model is the only thing between it and the connected nodes: none
    /// has it, and at least one would download it.
    pub(super) fn awaits_push(&self, model: Id<32>) -> bool {
        let would_download = |node: &Node| {
            node.offer.report.is_some()
                && self.possession(node, model) == Verdict::Unfit(Obstacle::NotPushed)
        };
        let offers = |node: &Node| node.offer.models.contains(&model.0);
        self.nodes.iter().any(would_download) && !self.nodes.iter().any(offers)
    }

    /// Says why no connected node does a workload. Returns `None` if one can, or there is none.
    pub(super) fn explain(&self, workload: &Workload) -> Option<String> {
        // The first node with each cause, and the number of others.
        let mut causes: BTreeMap<Option<&str>, (&Node, Option<Obstacle>, usize)> = BTreeMap::new();
        for node in &self.nodes {
            let obstacle = match self.verdict(node, workload) {
                Verdict::Capable => return None,
                verdict => verdict.into_obstacle(),
            };
            causes
                .entry(obstacle.as_ref().map(Obstacle::name))
                .and_modify(|(_, _, others)| *others += 1)
                .or_insert((node, obstacle, 0));
        }
        let sentence = |(node, obstacle, others): (&Node, Option<Obstacle>, usize)| {
            let name = &node.name;
            let others = match others {
                0 => String::new(),
                count => format!(", like {count} more,"),
            };
            match obstacle {
                Some(obstacle) => format!("node {name}{others} is unfit, because {obstacle}"),
                None => format!(
                    "node {name}{others} has not downloaded the model yet; if this lasts, see its log"
                ),
            }
        };
        let sentences: Vec<String> = causes
            .into_values()
            .take(MAX_CAUSES)
            .map(sentence)
            .collect();
        (!sentences.is_empty()).then(|| sentences.join("; and "))
    }

    /// Returns a node's obstacles to proving a model and to generating with it.
    fn problems(&self, node: &Node, id: Id<32>, model: &Model) -> Vec<Problem> {
        let is_job = |workload: &&Workload| matches!(workload.kind, Kind::Prove { model, .. } if model == id);
        let to_proving = self.possession(node, id).into_obstacle().or_else(|| {
            let mut jobs = self.workloads.iter().filter(is_job);
            jobs.find_map(|workload| memory_obstacle(node, workload))
        });
        let generation = Workload::new(Kind::Generate { model: id }, 1);
        let to_generation = self.verdict(node, &generation).into_obstacle();
        let to_generation = to_generation.filter(|_| model.can_generate);
        let problem = |obstacle: &Obstacle| {
            let mut problem = Problem::new(id, model.name.clone(), obstacle.clone());
            problem.blocks_proving = to_proving.as_ref() == Some(obstacle);
            problem.blocks_generation = to_generation.as_ref() == Some(obstacle);
            problem
        };
        let mut problems: Vec<_> = to_proving
            .iter()
            .chain(&to_generation)
            .map(problem)
            .collect();
        problems.dedup();
        problems
    }

    /// Returns how a node uses its GPUs, and the models that it would generate with on its CPU.
    fn devices(&self, node: &Node) -> DeviceReport {
        let report = node.offer.report.as_ref();
        let mut devices = report.map(|it| it.devices.clone()).unwrap_or_default();
        // Such a node uploads weights for every token instead.
        let is_gpu_only = report.is_some_and(|report| report.is_gpu_only);
        for ((key, model), reason) in &self.cpu_stages {
            let is_loaded = devices.stages.iter().any(|it| it.model_id == *model);
            if *key == node.key && !is_loaded && !is_gpu_only {
                let mut stage = StageReport::new(*model, StageMode::Cpu, 0, Some(reason.clone()));
                stage.is_predicted = true;
                devices.stages.push(stage);
            }
        }
        for stage in &mut devices.stages {
            let model = self.models.get(&stage.model_id);
            stage.model_name = model.and_then(|model| model.name.clone());
        }
        devices
    }

    pub(super) fn overview(&self) -> Overview {
        let mut overview = Overview::default();
        for node in &self.nodes {
            let mut entry = NodeSupply::new(node.key, node.name.clone());
            entry.gpu_bytes = node.offer.gpu_bytes;
            entry.fitness = self.fitness(node);
            entry.devices = self.devices(node);
            overview.capable_nodes += u32::from(entry.fitness.is_supply());
            overview.nodes.push(entry);
        }
        for (id, model) in &self.models {
            let mut entry = ModelSupply::new(*id, model.name.clone());
            entry.is_pushed = model.is_pushed;
            entry.is_wanted = (self.workloads.iter()).any(|work| work.kind.model() == Some(*id));
            let mut generators = 0;
            for (node, listed) in self.nodes.iter().zip(&mut overview.nodes) {
                let problems = self.problems(node, *id, model);
                let is_blocked = problems.iter().any(|it| it.blocks_proving);
                entry.provers += u32::from(!is_blocked || self.proves_any(node, *id));
                generators += u32::from(!problems.iter().any(|it| it.blocks_generation));
                listed.problems.extend(problems);
            }
            entry.generators = model.can_generate.then_some(generators);
            overview.models.push(entry);
        }
        let uncovered = |workload: &Workload| {
            let covers = |node: &&Node| self.is_permanent(node) && self.counts_for(node, workload);
            let covering = self.nodes.iter().filter(covers).count();
            workload.nodes.saturating_sub(covering as u32)
        };
        overview.has_demand = !self.workloads.is_empty();
        overview.uncovered_nodes = self.workloads.iter().map(uncovered).max().unwrap_or(0);
        overview.returning_nodes = self.returning_nodes;
        overview
    }
}

/// Returns why a node's memory does not suffice for a workload's largest job. An unknown size counts
/// as enough, as it does for the scheduler.
fn memory_obstacle(node: &Node, workload: &Workload) -> Option<Obstacle> {
    let offer = &node.offer;
    let needed_bytes = workload.max_memory_bytes;
    let is_too_small = |bytes: u64| (1..needed_bytes).contains(&bytes);
    let is_gpu_only = offer
        .report
        .as_ref()
        .is_some_and(|report| report.is_gpu_only);
    if is_too_small(offer.memory_bytes) {
        Some(Obstacle::TooLittleMemory {
            needed_bytes,
            memory_bytes: offer.memory_bytes,
        })
    } else if is_gpu_only && is_too_small(offer.gpu_bytes) {
        Some(Obstacle::TooLittleGpuMemory {
            needed_bytes,
            memory_bytes: offer.gpu_bytes,
        })
    } else {
        let is_exhausted = workload.exhausted_nodes.contains(&node.number);
        is_exhausted.then_some(Obstacle::OutOfMemory)
    }
}
