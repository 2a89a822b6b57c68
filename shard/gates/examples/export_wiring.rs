//! Writes the fixed columns of gate circuits, so that `tests/reference` can check what their keys
//! commit to. `docs/specification/wiring.md` defines the files.

use obelysk_gates::circuit::words_of;
use obelysk_gates::compressed::{CompressedProof, Tree};
use obelysk_gates::{GateError, Recording, Tape};
use obelysk_gates_prover::{GateProof, fixed_columns, prove, tree};
use obelysk_protocol::transcript::{Blake2s, Digest};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::kernels::simd::Simd;
use std::cell::RefCell;
use std::error::Error;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

const USAGE: &str = "usage: export_wiring wrap COMPRESSED_PROOF FILE
       export_wiring tree REGISTRATION ORIGINAL_PROOF FOLDER
       export_wiring toy FOLDER";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let result = match arguments[..] {
        ["wrap", proof, file] => export_wrap(proof, file.as_ref()),
        ["tree", registration, proof, folder] => export_tree(registration, proof, folder.as_ref()),
        ["toy", folder] => export_toy(folder.as_ref()),
        _ => Err(USAGE.into()),
    };
    if let Err(error) = result {
        eprintln!("{error}");
        std::process::exit(2);
    }
}

fn read(path: &str) -> Result<Vec<u8>> {
    fs::read(path).map_err(|error| format!("cannot read {path}: {error}").into())
}

/// Every compressed proof gives the same columns.
fn export_wrap(proof: &str, file: &Path) -> Result<()> {
    write_columns(&CompressedProof::read(&read(proof)?)?.record_wrap()?, file)
}

/// Compresses a proof, and writes every step of its tree.
fn export_tree(registration: &str, proof: &str, folder: &Path) -> Result<()> {
    let registered = Registered::read(&read(registration)?)?;
    let model = &registered;
    let (tree, groups) = Tree::of_proof(model, &read(proof)?)?;
    // The tree passes on only the errors of gates, so the others wait here.
    let failure = RefCell::new(None);
    let progress = |step: &_| eprintln!("{step}");
    let compressed = tree::compress(&tree, &groups, &progress, |index, record| {
        export_step(record()?, index, folder).map_err(|error| {
            failure.replace(Some(error));
            GateError::Unsupported("a step was not exported")
        })
    });
    match failure.into_inner() {
        Some(error) => Err(error),
        None => Ok(compressed.map(drop)?),
    }
}

/// Writes two steps that are quick to prove, for tests of the checks themselves. The first has every
/// kind of gate. The second has only the frozen ones, and the first's root as a constant.
fn export_toy(folder: &Path) -> Result<()> {
    let mut tape = Tape::default();
    let counter = [1, 2, 3, 4].map(|value| tape.hint_word(value));
    let uniform = tape.philox(counter, [counter[0], counter[3]]);
    let noise = uniform.map(|word| tape.gumbel(word, 700_000));
    let product = tape.mul_add(noise[0], noise[1], 5.into(), noise[2]);
    let message = tape.coordinates(product).map(|wire| tape.encode(wire));
    let digest = tape.hash(&message);
    let child = export_step(tape.finish(digest)?, 0, folder)?;

    let mut tape = Tape::default();
    let root = words_of(child.key.fixed_root()).map(|word| tape.constant_word(word));
    let digest = tape.hash(&root);
    export_step(tape.finish(digest)?, 1, folder).map(drop)
}

/// Proves a step, and writes its columns and its proof.
fn export_step(recording: Recording, index: usize, folder: &Path) -> Result<GateProof> {
    fs::create_dir_all(folder)?;
    write_columns(&recording, &folder.join(format!("{index}.columns")))?;
    let output: Digest = *recording.output();
    let proof = prove::<Blake2s, _>(&Simd::default(), recording)?;
    let shape = proof.key.shape();
    let mut bytes = (shape.rows().len() as u32).to_le_bytes().to_vec();
    bytes.extend(shape.rows().iter().flat_map(|rows| rows.to_le_bytes()));
    bytes.extend([proof.key.fixed_root(), &output[..], &proof.bytes].concat());
    fs::write(folder.join(format!("{index}.step")), bytes)?;
    Ok(proof)
}

fn write_columns(recording: &Recording, path: &Path) -> Result<()> {
    let mut file =
        File::create(path).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    for column in fixed_columns(recording) {
        let cells: Vec<[u8; 4]> = column.iter().map(|cell| cell.0.to_le_bytes()).collect();
        file.write_all(cells.as_flattened())?;
    }
    Ok(())
}
