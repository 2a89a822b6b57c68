//! Fuzzes the import of GGUF and ONNX files.

use obelysk_model::graph::Graph;
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::file::{FileFormat, unpack};
use obelysk_model::import::import_model;

/// The tokenizer beside every ONNX file.
const TOKENIZER: &str = include_str!("../../formats/files/tokenizer.json");

/// Imports the input as a GGUF file if it begins like one, and otherwise as an ONNX file, and reads
/// the weights of a layer.
pub fn model_files(data: &[u8]) -> bool {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = |name: &str| folder.path().join(name);
    std::fs::write(path("model"), data).expect("written");
    std::fs::write(path("tokenizer.json"), TOKENIZER).expect("written");
    std::fs::create_dir(path("unpacked")).expect("created");
    let format = FileFormat::of(&path("model")).unwrap_or(FileFormat::Onnx);
    if unpack(&path("model"), format, &path("unpacked")).is_err() {
        return false;
    }
    let imported = import_model(&path("unpacked")).expect("an unpacked model can be imported");
    let _ = imported.tokenizer.encode("a b");
    Graph::from_imported(&imported).is_ok()
        || FloatDecoder::build(&imported)
            .and_then(|graph| graph.float_layer(0))
            .is_ok()
}
