//! Decides on how much of the test text an int16 decoder's fidelity is measured. The choice changes
//! the report, and therefore the model id, but never a weight.

use super::Trees;
use crate::models::model_files::ModelFiles;
use crate::models::model_folder::ModelFolder;
use obelysk_model::quantise::QuantiseOptions;
use obelysk_model::steps::{Plan, StepError, is_sampled_by_default};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The note that is shown when a registration goes on to the full test text.
pub(crate) const SAMPLE_NOT_CONCLUSIVE: &str = "a sample of the test text does not pass the fidelity gate \
                                         by a wide margin: measuring on the full text";

/// The part of the test text on which the fidelity of a 16-bit decoder is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum TestText {
    /// 1,024 tokens. Up to 537 million weights, the full text is measured instead unless the sample
    /// passes the fidelity gate by a wide margin.
    Sample,
    /// Up to 11,264 tokens. This takes several times as long.
    Full,
}

/// The plans of one registration.
pub(crate) struct Plans {
    /// The plan of every step.
    pub main: Plan,
    /// A plan for measuring only, which runs first. If its report passes the fidelity gate by a
    /// wide margin, `main` is not measured.
    pub sample: Option<Plan>,
}

impl Plans {
    /// Applies the requested test text, or the default for the model's size and trees, to a plan
    /// that is otherwise final.
    pub(crate) fn new(
        plan: Plan,
        requested: Option<TestText>,
        trees: Trees,
    ) -> Result<Self, StepError> {
        Ok(
            match requested.unwrap_or_else(|| default_for(&plan, trees)) {
                TestText::Sample => Self {
                    sample: plan.sample(),
                    main: plan,
                },
                TestText::Full => Self {
                    sample: None,
                    main: plan.with_full_test_text()?,
                },
            },
        )
    }
}

fn default_for(plan: &Plan, trees: Trees) -> TestText {
    if is_sampled_by_default(plan.config()) && !trees.keeps_full_test_text(plan.config()) {
        TestText::Sample
    } else {
        TestText::Full
    }
}

/// The test texts with which a registration may have been made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TestTextGuess {
    /// The one to try first.
    pub likely: TestText,
    /// The other one, if it can give another report.
    pub other: Option<TestText>,
}

impl TestTextGuess {
    /// Guesses from the length of the report of `claimed`, or else from the defaults. A wrong guess
    /// confirms nothing false, because the caller compares the recomputed report.
    pub(crate) fn new(claimed: &ModelFolder, source: &Path) -> Self {
        let full_plan = claimed.registered.descriptor.int16().and_then(|_| {
            Plan::read(source, &QuantiseOptions::default())
                .and_then(Plan::with_full_test_text)
                .ok()
        });
        let Some(sample) = full_plan.and_then(|plan| plan.sample()) else {
            return Self {
                likely: TestText::Full,
                other: None,
            };
        };
        let report = ModelFiles::of(claimed).fidelity().ok().flatten();
        let likely = match report.and_then(|report| report["tokens"].as_u64()) {
            Some(tokens) if tokens == sample.predicted_tokens() as u64 => TestText::Sample,
            Some(_) => TestText::Full,
            None => default_for(&sample, Trees::of(&claimed.registered)),
        };
        let other = match likely {
            TestText::Sample => TestText::Full,
            TestText::Full => TestText::Sample,
        };
        Self {
            likely,
            other: Some(other),
        }
    }
}
