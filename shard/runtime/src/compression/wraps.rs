//! Wraps a proof for the contract, and caches the result, so that a repeated submission begins at once.

use super::{CompressOptions, GateTask, cluster, compress, faulty, keys, plan};
use crate::error::{Error, Rejection};
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::register::encoder::Encoder;
use obelysk_gates::GateError;
use obelysk_gates::compressed::{
    self, CompressedProof, Statement, WRAP_KEY, WrappedProof, is_compressed, skip_to_header,
};
use obelysk_protocol::verifier::bytes::{Reader, put_count};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{SamplingPolicy, VerifyOptions};

/// The number of cached wraps, of 0.8 MB each with their compressed proofs.
const MAX_CACHED: usize = 64;

fn cache_path(home: &HomeFolder, proof: &[u8]) -> std::path::PathBuf {
    let folder = home.cache().join("wraps");
    folder.join(blake3::hash(proof).to_string())
}

/// Returns whether a proof's wrap is cached.
#[must_use]
pub fn is_wrapped(home: &HomeFolder, proof: &[u8]) -> bool {
    cache_path(home, proof).is_file()
}

/// Verifies a proof, compresses it if necessary, and wraps it. The result has the model's key.
///
/// # Errors
/// As [`compress`].
pub fn wrap(
    host: &dyn Host,
    home: &HomeFolder,
    model: &Registered,
    proof: &[u8],
    options: &CompressOptions,
) -> Result<WrappedProof, Error> {
    // The key binds any seed and temperature, and the claim any choices, so the contract's consumer decides which
    // it accepts.
    let policy = VerifyOptions::default()
        .sampling(SamplingPolicy::Any)
        .any_masks(true);
    let check = |bytes: &[u8]| {
        let key = |statement: &_| Ok(keys::key(host, Some(home), model, statement)?);
        compressed::verify(model, &model.id(), bytes, &policy, key).map_err(Rejection::Proof)?;
        Ok::<_, Error>(CompressedProof::read(bytes).map_err(GateError::from)?)
    };
    let path = cache_path(home, proof);
    let cached = || {
        let file = std::fs::read(&path).ok()?;
        let reader = &mut Reader::new(&file);
        let length = reader.count(file.len()).ok()?;
        let compressed = check(reader.take(length).ok()?).ok()?;
        let header = Header::read(&mut Reader::new(skip_to_header(proof))).ok()?;
        let wrapped = WrappedProof::new(compressed, reader.rest().to_vec()).ok();
        wrapped.filter(|wrapped| *wrapped.statement() == Statement::of(&header))
    };
    if let Some(wrapped) = cached() {
        return Ok(wrapped);
    }
    let compressed = match is_compressed(proof) {
        true => check(proof)?,
        false => compress(host, Some(home), model, proof, options)?,
    };
    let gates = match cluster::Cluster::of(host, Some(home), options)? {
        Some(cluster) => cluster.run(
            "wrapping the proof for the contract",
            plan::wrap_spec(&compressed),
        )?,
        None => {
            host.release_memory();
            let devices = options.open_devices(host, Some(home))?;
            let spinner = host.spinner("wrapping the proof for the contract");
            let gates = prove_wrap(&devices, &compressed);
            spinner.finish();
            gates?
        }
    };
    let mut file = Vec::new();
    let compressed_bytes = compressed.write();
    put_count(&mut file, compressed_bytes.len());
    file.extend(compressed_bytes.iter().chain(&gates));
    let wrapped = WrappedProof::new(compressed, gates).map_err(faulty)?;
    keys::write_cached(&path, &file, MAX_CACHED);
    Ok(wrapped)
}

pub(super) fn prove_wrap(
    devices: &Encoder<'_>,
    compressed: &CompressedProof,
) -> Result<Vec<u8>, GateError> {
    let record = || compressed.record_wrap();
    Ok(GateTask::new(&WRAP_KEY, &record).prove(devices)?.bytes)
}
