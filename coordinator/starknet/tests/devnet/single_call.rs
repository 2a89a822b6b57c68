//! Tests the entry point that verifies a whole proof in one call. No proof fits a public network's
//! transaction, so the call is built here and executed without sending it.

use crate::fixture::VerifierFixture;
use obelysk_chain::calls::{dequantize_bits, descriptor, key, matmul_dims, public_data, shape_of};
use obelysk_chain::{parse, put_extension, session};
use obelysk_starknet::Felt;
use obelysk_starknet::transaction::Call;

fn put_list(felts: impl IntoIterator<Item = impl Into<Felt>>, out: &mut Vec<Felt>) {
    let felts: Vec<Felt> = felts.into_iter().map(Into::into).collect();
    out.push(Felt::from(felts.len()));
    out.extend(felts);
}

/// Checks that the fixture's proof is accepted, but not with a changed last felt of its data. Its
/// model must be registered, and have separate trees and no detached lists.
pub async fn check_single_call(verifier: &VerifierFixture) {
    let model = &verifier.model;
    let proof = parse(model, &verifier.proof).expect("parses");
    let header = &proof.header;
    let trace = session(model, &proof).expect("a valid proof");
    let descriptor = descriptor(model, &shape_of(header), &trace.programs).expect("supported");
    let mut openings = trace
        .openings
        .iter()
        .map(|opening| [opening.data.head.clone(), opening.data.trees.concat()].concat());
    let mut data = vec![Felt::from(header.seed_nonce)];
    put_list(descriptor.clone(), &mut data);
    data.extend(header.roots.iter().map(Felt::from_bytes_be));
    put_extension(&header.boundaries, &mut data);
    for (program, segment) in trace.programs.iter().zip(&trace.segments) {
        put_list(program.write().expect("encodes"), &mut data);
        data.extend(&segment.data);
        if trace.joined.is_none() {
            data.extend(openings.next().expect("an opening"));
        }
    }
    let mut calldata = vec![key(&descriptor)];
    put_list(public_data(header), &mut calldata);
    calldata.extend([trace.programs.len(), trace.programs.len() - 2].map(Felt::from));
    put_list(matmul_dims(&trace.programs), &mut calldata);
    put_list(dequantize_bits(&model.descriptor), &mut calldata);
    put_list(data, &mut calldata);
    let last_felt = calldata.len() - 1;
    calldata.push(Felt::from(header.mode));
    put_list(openings.next().unwrap_or_default(), &mut calldata);

    let mut call = Call::new(verifier.contract, "verify_model_gkr_v3", calldata).expect("ASCII");
    let chain = verifier.node.chain();
    chain.call(&call).await.expect("accepted");
    call.data[last_felt] += Felt::ONE;
    assert!(chain.call(&call).await.is_err());
}
