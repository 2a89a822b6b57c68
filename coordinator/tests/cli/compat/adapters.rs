//! Tests that the released types which the product no longer uses convert without loss.

use obelysk_model::graph::decoder::{DecoderGraph, FloatDecoder};
use obelysk_model::graph::{decoder_float, decoder_forward};
use obelysk_model::import::{DecoderConfig, DecoderSpec, import, import_model};
use obelysk_model::tiny::Variant;

#[test]
fn the_released_decoder_types_hold_every_newer_family() {
    for variant in Variant::ALL {
        let folder = tempfile::tempdir().unwrap();
        variant.write(folder.path(), 1, &variant.options()).unwrap();
        if matches!(variant, Variant::Gemma4 | Variant::DeepSeekV3) {
            // No release could import these.
            let error = import(folder.path()).err().unwrap();
            assert!(error.to_string().contains("call `import_model`"));
            continue;
        }
        let current = FloatDecoder::build(&import_model(folder.path()).unwrap()).unwrap();
        let sliced = current.config.with_slice_weights(10_000).ok();
        for spec in sliced.iter().chain([&current.config]) {
            let released = DecoderConfig::from(spec);
            assert_eq!(released.base_rope(), spec.rope);
            assert_eq!(DecoderSpec::from(&released), *spec);
        }
        let mut released = DecoderGraph::build(&import(folder.path()).unwrap()).unwrap();
        let logits = |graph: &DecoderGraph| {
            decoder_float::forward(graph, &[3, 1], &mut |_, _, _, _| ()).unwrap()
        };
        let expected = decoder_forward::forward(&current, &[3, 1], &mut |_, _, _, _| ()).unwrap();
        assert_eq!(logits(&released), expected);
        released.config.embed_scale *= 2.0;
        assert_ne!(logits(&released), expected);
    }
}
