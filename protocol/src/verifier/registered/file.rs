//! Reads and writes a registration's file, `registered.obr` (`docs/specification/proof-format.md`).

use super::{Epoch, Registered, SecurityParams};
use crate::PROTOCOL_VERSION;
use crate::circuit::{encode, segment_count};
use crate::transcript::Digest;
use crate::verifier::bytes::{BytesError, Reader};
use crate::verifier::ungrouped::JOINT_TRAILER;

/// An error from parsing a registration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegisteredError {
    /// Truncated, oversized or not canonical.
    #[error("registration file: {0}: register the model again")]
    Bytes(#[from] BytesError),
    /// The descriptor inside does not decode.
    #[error("registration file: {0}")]
    Descriptor(#[from] encode::DecodeError),
    /// The content is invalid for another reason.
    #[error("registration file: {0}: register the model again")]
    Content(&'static str),
}

const MAGIC: [u8; 4] = *b"OBKR";
/// Version of the hiding scheme, written before the epoch. Any change to the scheme needs a new
/// number, because it would change the meaning of existing proofs.
const HIDING_VERSION: u8 = 1;
/// The last bytes of a stretched registration, with the version of the scheme.
const STRETCH_TRAILER: [u8; 4] = *b"STR1";
/// The last bytes of a registration with layer groups. They follow its segment digests.
const GROUPS_TRAILER: [u8; 4] = *b"GRP1";
/// Size of a flag and a digest.
const OPTIONAL_DIGEST_BYTES: usize = 1 + size_of::<Digest>();
/// Size of the hiding scheme's version and the epoch.
const EPOCH_BYTES: usize = 1 + size_of::<Epoch>();
/// Maximum size of an encoded descriptor in bytes. Activation tables take 128 KiB per layer.
const MAX_DESCRIPTOR_BYTES: usize = 1 << 28;

impl Registered {
    /// Parses canonical bytes.
    ///
    /// # Errors
    /// [`RegisteredError`] if the bytes are truncated, not canonical or of another version. Never
    /// panics.
    pub fn read(bytes: &[u8]) -> Result<Self, RegisteredError> {
        let mut reader = Reader::new(bytes);
        if reader.take(4)? != MAGIC {
            return Err(RegisteredError::Content(
                "it does not start with the magic bytes",
            ));
        }
        if reader.u32()? != PROTOCOL_VERSION {
            return Err(RegisteredError::Content(
                "it was written by another protocol version",
            ));
        }
        let queries = u16::from(reader.u8()?) | u16::from(reader.u8()?) << 8;
        let mut security = SecurityParams {
            queries,
            g_seed: reader.u8()?,
            g_fold: reader.u8()?,
            g_query: reader.u8()?,
            is_stretched: false,
            has_joint_trees: false,
        };
        if security.g_seed > SecurityParams::MAX_G_SEED {
            return Err(RegisteredError::Content(
                "it demands more grinding than any nonce can have",
            ));
        }
        let manifest = reader.digest()?;
        let len = reader.count(MAX_DESCRIPTOR_BYTES)?;
        let descriptor = encode::decode(reader.take(len)?)?;
        let segments = segment_count(&descriptor);
        let roots = read_digests(&mut reader, segments)?;
        let mut digests = Vec::new();
        let mut last_trailer = None;
        let mut rest = reader.take(reader.remaining())?;
        // Without the segment digests and the trailer, at most a root of tables can follow.
        if rest.len() > size_of::<Digest>()
            && let Some((before_trailer, trailer @ &(JOINT_TRAILER | GROUPS_TRAILER))) =
                rest.split_last_chunk()
        {
            security = security.joint();
            last_trailer = Some(*trailer);
            let digest_bytes = segments.saturating_mul(OPTIONAL_DIGEST_BYTES);
            let mut reader = Reader::new(before_trailer);
            rest = reader.take(before_trailer.len().saturating_sub(digest_bytes))?;
            digests = read_digests(&mut reader, segments)?;
        }
        let mut reader = Reader::new(rest);
        let tables = (reader.remaining() == size_of::<Digest>())
            .then(|| reader.digest())
            .transpose()?;
        let mut epoch = None;
        if [EPOCH_BYTES, const { EPOCH_BYTES + STRETCH_TRAILER.len() }]
            .contains(&reader.remaining())
        {
            if reader.u8()? != HIDING_VERSION {
                return Err(RegisteredError::Content(
                    "it uses a hiding scheme that this version does not support",
                ));
            }
            epoch = reader.take(size_of::<Epoch>())?.try_into().ok();
        }
        let trailer = reader.take(reader.remaining())?;
        if trailer == STRETCH_TRAILER {
            security = security.stretched();
        } else if !trailer.is_empty() {
            return Err(RegisteredError::Content("bytes follow the last root"));
        }
        let model = Self {
            descriptor,
            roots,
            segment_digests: Vec::new(),
            tables,
            security,
            manifest,
            epoch,
        }
        .with_segment_digests(digests);
        let is_table_root = |root: &Digest| tables == Some(*root);
        if model.group_roots().iter().any(is_table_root) || model.trailer() != last_trailer {
            return Err(RegisteredError::Content(
                "it has joint trees, but not one root for all weights of each group",
            ));
        }
        Ok(model)
    }

    /// Returns the bytes that follow the segment digests, if the encoding has any.
    fn trailer(&self) -> Option<[u8; 4]> {
        self.ungrouped()
            .map_or(Some(GROUPS_TRAILER), |format| format.trailer())
    }

    /// Returns the canonical encoding.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&PROTOCOL_VERSION.to_le_bytes());
        let security = self.security;
        out.extend_from_slice(&security.queries.to_le_bytes());
        out.extend_from_slice(&[security.g_seed, security.g_fold, security.g_query]);
        out.extend_from_slice(&self.manifest);
        // The descriptor is large, so it is written in place and its length is filled in later.
        let length_start = out.len();
        out.extend_from_slice(&0u32.to_le_bytes());
        let descriptor_start = out.len();
        let mut out = encode::append(out, &self.descriptor);
        let length = out[descriptor_start..].len() as u32;
        out[length_start..descriptor_start].copy_from_slice(&length.to_le_bytes());
        for &root in &self.roots {
            write_digest(&mut out, root);
        }
        out.extend(self.tables.iter().flatten());
        out.extend(
            self.epoch
                .iter()
                .flat_map(|epoch| std::iter::once(&HIDING_VERSION).chain(epoch)),
        );
        if security.is_stretched {
            out.extend_from_slice(&STRETCH_TRAILER);
        }
        if let Some(trailer) = self.trailer() {
            for index in 0..segment_count(&self.descriptor) {
                write_digest(&mut out, self.segment_digest(index));
            }
            out.extend(trailer);
        }
        out
    }
}

fn write_digest(out: &mut Vec<u8>, digest: Option<Digest>) {
    out.push(u8::from(digest.is_some()));
    out.extend_from_slice(&digest.unwrap_or_default());
}

/// Reads `count` optional digests, as written by [`write_digest`].
fn read_digests(
    reader: &mut Reader<'_>,
    count: usize,
) -> Result<Vec<Option<Digest>>, RegisteredError> {
    let read_digest = |_| match (reader.u8()?, reader.digest()?) {
        (0, digest) if digest == Digest::default() => Ok(None),
        (1, digest) => Ok(Some(digest)),
        _ => Err(RegisteredError::Content("a root's flag is not canonical")),
    };
    (0..count).map(read_digest).collect()
}
