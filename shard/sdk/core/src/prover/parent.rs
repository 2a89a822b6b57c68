//! Defines what a continued proof starts from.

use crate::error::RequestError;
use crate::{Checkpoint, Error};
use obelysk_gates::compressed::skip_to_header;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::continued::is_continued;
use obelysk_protocol::verifier::proof::Header;
use obelysk_runtime::proving::links;

/// The earlier text whose proof a new one [continues](crate::ProveOptions::parent). Convert a
/// [`Checkpoint`] into it, or read it from a file.
///
/// It is not verified, so a [`Verifier`](crate::Verifier) does not take it. The prover computes the text's
/// keys and values itself, and refuses a parent that commits to others.
///
/// ```no_run
/// use obelysk_sdk::{Home, Parent, ProveOptions, Request};
///
/// let model = Home::find()?.open("smollm2")?;
/// let options = ProveOptions::default().parent(Parent::read(std::fs::read("step-1.obk")?)?);
/// let answer = model.generate(&Request::new("One, two, three. Four, five,"))?;
/// model.prove_with(&answer, &options)?.save("step-2.obk")?;
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Parent {
    checkpoint: Checkpoint,
    /// A proof does not say whether its model is a hybrid. If so, this is its checkpoint.
    of_hybrid: Option<Checkpoint>,
}

impl Parent {
    /// Reads the bytes of a continued proof, or of a checkpoint's file.
    ///
    /// # Errors
    /// [`RequestError::NotContinuable`] if they are neither, or are damaged.
    pub fn read(bytes: impl AsRef<[u8]>) -> Result<Self, Error> {
        let bytes = bytes.as_ref();
        let parent = if is_continued(bytes) {
            links::read(bytes).map(|links| {
                let last = &links[links.len() - 1].header;
                Self {
                    checkpoint: last.claimed_checkpoint(false),
                    of_hybrid: Some(last.claimed_checkpoint(true)),
                }
            })
        } else if Header::read(&mut Reader::new(skip_to_header(bytes))).is_ok() {
            return Err(refusal(
                "the earlier proof commits to no keys and values, so it cannot be continued: use \
                 --continuable, which proves the whole text once, and continue that proof",
            ));
        } else {
            Checkpoint::read(bytes).map(|checkpoint| Self::from(&checkpoint))
        };
        parent.map_err(|error| {
            refusal(&format!(
                "only an intact continued proof or checkpoint can be continued ({error}): give \
                 one, or start again with --continuable"
            ))
        })
    }

    /// Returns the token ids that a proof can inherit: all of the earlier text's but the last.
    #[must_use]
    pub fn ids(&self) -> &[u32] {
        self.checkpoint.ids()
    }

    pub(super) fn checkpoint(&self, model: &Descriptor) -> &Checkpoint {
        let of_hybrid = self.of_hybrid.as_ref().filter(|_| model.is_hybrid());
        of_hybrid.unwrap_or(&self.checkpoint)
    }
}

fn refusal(reason: &str) -> Error {
    RequestError::NotContinuable(reason.to_owned()).into()
}

impl From<&Checkpoint> for Parent {
    fn from(checkpoint: &Checkpoint) -> Self {
        Self {
            checkpoint: checkpoint.clone(),
            of_hybrid: None,
        }
    }
}
