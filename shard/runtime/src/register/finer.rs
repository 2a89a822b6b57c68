//! Tries the finer ways to quantise an int16 decoder if its first fidelity report is poor, and keeps
//! the best. One machine and a cluster both choose here, so that they give the same id.

use super::{Basis, FeaturePolicy, Precision, RegisterOptions};
use crate::Error;
use crate::host::Host;
use obelysk_model::steps::Plan;

/// The divergence above which finer options are worth their time. Most published models stay below
/// half of it.
const MAX_GOOD_DIVERGENCE_NATS: f64 = 0.001;

/// What the user has left to registration.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FinerOptions {
    /// Whether the finer options are tried for any family. Otherwise only new families try them.
    is_requested: bool,
    has_fixed_basis: bool,
    has_fixed_precision: bool,
}

impl FinerOptions {
    /// For a registration that must get the request's basis and precision.
    pub(super) const NONE: Self = Self {
        is_requested: false,
        has_fixed_basis: true,
        has_fixed_precision: true,
    };

    /// Leaves open what `options` do not choose.
    pub(super) const fn new(options: &RegisterOptions) -> Self {
        Self {
            is_requested: options.try_finer,
            has_fixed_basis: options.basis.is_some(),
            has_fixed_precision: options.precision.is_some(),
        }
    }

    pub(super) const fn is_requested(self) -> bool {
        self.is_requested
    }
}

/// One way to quantise a model.
struct Candidate {
    plan: Plan,
    /// The options that give it in place of the first.
    flags: &'static str,
}

/// The ways to quantise one model: that of the options and defaults, and then the finer ones, the
/// most promising first.
pub(super) struct Candidates {
    all: Vec<Candidate>,
    tries_finer: bool,
}

impl Candidates {
    /// Applies the basis and the precision to a plan that has its format, and lists what is finer.
    pub(super) fn new(
        plan: Plan,
        basis: Option<Basis>,
        precision: Option<Precision>,
        policy: FeaturePolicy,
        options: FinerOptions,
    ) -> Result<Self, Error> {
        let first = Precision::apply(precision, Basis::apply(basis, plan)?, policy)?;
        let rotate = |plan: &Plan| {
            let is_open = !options.has_fixed_basis && !plan.is_rotated();
            is_open.then(|| plan.clone().with_rotated_basis().ok())?
        };
        // A contract's costs have been forecast by now, and extended precision would raise them.
        let extend = |plan: &Plan| {
            let is_open = !options.has_fixed_precision && policy == FeaturePolicy::Use;
            let extended = || Precision::apply(Some(Precision::Extended), plan.clone(), policy);
            (is_open && !plan.is_extended()).then(|| extended().ok())?
        };
        let rotated = rotate(&first);
        let extended = extend(&first);
        let both = rotated.as_ref().and_then(extend);
        let tries_finer = options.is_requested || first.is_new_family();
        let all = [
            (Some(first), "the defaults"),
            (both, "--basis rotated --precision extended"),
            (rotated, "--basis rotated"),
            (extended, "--precision extended"),
        ];
        let all = all.into_iter();
        Ok(Self {
            all: (all.filter_map(|(plan, flags)| Some(Candidate { plan: plan?, flags }))).collect(),
            tries_finer,
        })
    }

    /// Returns the plans that [`Self::choose`] may try, in order.
    pub(super) fn plans(&self) -> impl Iterator<Item = &Plan> {
        let count = if self.tries_finer { self.all.len() } else { 1 };
        self.all[..count].iter().map(|candidate| &candidate.plan)
    }

    /// Calls `quantise` with the index of one plan after the other, until the `divergence` of a result
    /// is good. Returns the best result, and of equals the first.
    pub(super) fn choose<T>(
        &self,
        host: &dyn Host,
        mut quantise: impl FnMut(usize) -> Result<T, Error>,
        divergence: impl Fn(&T) -> f64,
    ) -> Result<T, Error> {
        let mut best = quantise(0)?;
        let mut best_flags = self.all[0].flags;
        let mut has_tried = false;
        for (index, candidate) in self.all[..self.plans().count()].iter().enumerate().skip(1) {
            let nats = divergence(&best);
            if nats <= MAX_GOOD_DIVERGENCE_NATS {
                break;
            }
            let flags = candidate.flags;
            host.note(&format!(
                "the divergence is {nats:.6} nats, above {MAX_GOOD_DIVERGENCE_NATS}: trying {flags}"
            ));
            has_tried = true;
            match quantise(index) {
                Ok(result) if divergence(&result) < nats => {
                    best = result;
                    best_flags = flags;
                }
                Ok(_) => {}
                // No scale fits. That depends only on the weights, so the id is the same everywhere.
                Err(Error::Quantise(error)) => {
                    host.note(&format!("{flags} does not suit this model: {error}"));
                }
                Err(error) => return Err(error),
            }
        }
        if has_tried {
            let nats = divergence(&best);
            host.note(&format!("keeping {best_flags}, with {nats:.6} nats"));
        }
        Ok(best)
    }

    /// Names the finer options if the final report is poor, and they have not been tried.
    pub(super) fn advise(&self, host: &dyn Host, nats: f64) {
        let untried = self.all.get(1).filter(|_| !self.tries_finer);
        if let Some(finer) = untried.filter(|_| nats > MAX_GOOD_DIVERGENCE_NATS) {
            host.note(&format!(
                "the divergence is {nats:.6} nats, above {MAX_GOOD_DIVERGENCE_NATS}, and {} may \
                 lower it. --try-finer tries that and keeps the best, which may have another model id",
                finer.flags
            ));
        }
    }
}
