//! Tests the row lengths that joint registrations of well-known shapes get, and the size and
//! security of their proofs.

use obelysk_model::import::ModelConfig;
use obelysk_model::{preset, validate};
use obelysk_protocol::circuit::Segments;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{PublicInput, segment_count};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::size::{choose_row_log, expected_bytes};
use obelysk_protocol::verifier::soundness;
use obelysk_protocol::verifier::statement::{LazyStatement, StatementView as _};

/// Returns a joint registration of a preset's shape, without weights.
fn registration(name: &str) -> Registered {
    let config = validate::preset_config(&preset::named(name).unwrap());
    let layers = config.layers;
    let mut descriptor = validate::default_outline(&ModelConfig::Decoder(config)).unwrap();
    let row_log = choose_row_log(&descriptor, layers).unwrap();
    let Descriptor::Int16(model) = &mut descriptor else {
        panic!("{name} is not an int16 decoder");
    };
    model.row_log = row_log;
    model.layers = vec![model.layers[0].clone(); layers];
    Registered {
        roots: vec![Some([1; 32]); segment_count(&descriptor)],
        segment_digests: Vec::new(),
        tables: None,
        security: SecurityParams::standard(descriptor.blowup_log()).joint(),
        manifest: [0; 32],
        epoch: None,
        descriptor,
    }
}

fn statement(model: &Registered, tokens: usize, mode: u8) -> LazyStatement {
    let input = PublicInput::blank(&model.descriptor, tokens);
    LazyStatement::for_registered_suite(model, input, mode).unwrap()
}

#[test]
fn chosen_rows_give_small_proofs_of_100_bits() {
    for (name, row_log, tokens, max_bytes) in [
        ("smollm2", 19, 64, 1_200_000),
        ("llama3-70b", 22, 1024, 21_000_000),
    ] {
        let model = registration(name);
        assert_eq!(model.descriptor.row_log(), row_log, "{name}");
        let bytes = expected_bytes(&model, &statement(&model, tokens, 2)).unwrap();
        assert!(bytes <= max_bytes, "{name}: {bytes}");
        assert!(
            soundness::minimum(&soundness::opening_budget(
                &model,
                Segments::new(&model.descriptor, 1)
            )) >= 100.0
        );
    }
}

#[test]
fn mode_0_is_refused_where_it_would_lower_the_security_level() {
    let model = registration("llama3-8b");
    let layer = |tokens, mode| {
        let statement = statement(&model, tokens, mode);
        let circuit = statement.circuit(&model, 1)?.into_owned();
        let budget = soundness::budget(&model, statement.mode, &[circuit]);
        Ok(soundness::minimum(&budget) >= 101.0)
    };
    assert_eq!(layer(64, 0), Ok(true));
    assert_eq!(layer(4096, 2), Ok(true));
    assert!(matches!(layer(4096, 0), Err(VerifyError::Input(why)) if why.contains("use mode 2")));
}
