"""The ranges of a registration's numbers. The circuits are sound only within them, so any proof outside is rejected."""

from ..outcomes import require
from ..primitives.integers import Array, lg
from .features import DenseBlock, Experts, Latents, SigmoidRouting
from .model import Layer, Model, odd_blocks
from .registration import Registration

MAX_BLOCKS = 64


def check_ranges(registration: Registration) -> None:
    security = registration.security
    model = registration.model
    require(model.one_witness, "layer features need the one-witness section")
    require(all(registration.roots), "a segment has no root of weights")
    within("queries", security.queries, 1, 1024)
    within("bits of grinding", max(security.fold_bits, security.query_bits), 0, 40)
    check_dimensions(model)
    check_biases(model.head_biases, model.vocabulary)
    for index, layer in enumerate(model.layers):
        check_layer(model, layer)
        check_features(model, index)
    frequencies = {model.frequencies_of(layer) for layer in model.layers if layer.features.has_attention}
    within("lists of frequencies", len(frequencies), 0, 2)


def check_dimensions(model: Model) -> None:
    for dimension in (model.vocabulary, model.positions, model.width, model.heads, model.key_heads, model.inner_width):
        within("dimension", dimension, 1, 2**20)
    within("head width", model.head_width, 1, 2**12)
    within("channels of all heads", model.heads * model.head_width, 1, 2**32 - 1)
    require(model.heads % model.key_heads == 0, "the key heads do not divide the heads")
    require(2 * len(model.frequencies) in (0, model.head_width), "the frequencies do not match the head width")

    within("log2 of the row length", model.row_log, max(2, model.tile_log), 24)
    within("log2 of the inverse rate", model.inverse_rate_log, 1, 4)
    for inputs in (model.padded_inputs(model.vocabulary), model.width, model.heads * model.head_width):
        check_whole_tiles(inputs, model.tile_inputs_log)
    if model.learned_positions:
        check_whole_tiles(model.padded_inputs(model.positions), model.tile_inputs_log)
    for outputs in (model.k_blocks, model.stream_blocks, model.logit_blocks):
        check_whole_tiles(1 << outputs.log, model.tile_outputs_log)
    within("channel blocks", max(model.stream_blocks.count, model.q_blocks.count), 1, MAX_BLOCKS)
    check_inner_width(model, model.inner_width)

    within("stream bits", model.stream_bits, 24, 28)
    top_limb = 1 << (model.stream_bits - 17)
    require(model.width * top_limb * max(top_limb, 255) < 2**31 - 2**17, "the stream has too many bits for its width")


def check_inner_width(model: Model, width: int) -> None:
    blocks = odd_blocks(width)
    check_whole_tiles(width, model.tile_inputs_log)
    check_whole_tiles(1 << blocks.log, model.tile_outputs_log)
    within("inner blocks", blocks.count, 1, MAX_BLOCKS)


def check_layer(model: Model, layer: Layer) -> None:
    check_biases(layer.q_biases, model.heads * model.head_width)
    check_biases(layer.k_biases, model.key_heads * model.head_width)
    check_biases(layer.gate_biases, model.inner_width_of(layer))
    within("score shift", layer.score_shift, 1, 12)
    within("gated shift", layer.gated_shift, 0, 14)
    for projection in (layer.o, layer.down):
        check_biases(projection.biases, model.width)
        within("limb bits", projection.limb_bits, 5, 12)
        within("branch shift", projection.shift, 0, 28 - model.stream_bits)
    require(layer.o.limb_bits == 8 or layer.features.mix_fraction_bits > 0, "a mix without a fraction is split into bytes")
    check_vector("activation", layer.activation, 2**16, 2**20 - 1)


def check_suppressed(model: Model) -> None:
    tokens = model.suppressed
    require(tokens == sorted(set(tokens)), "suppressed tokens do not ascend")
    require(tokens[0] >= 0 and tokens[-1] < model.vocabulary, "a suppressed token is outside the vocabulary")
    require(len(tokens) < model.vocabulary, "all tokens are suppressed")
    require(not any(model.head_biases[j] for j in tokens if j < len(model.head_biases)), "a suppressed token has a bias")


def check_features(model: Model, index: int) -> None:
    features = model.layers[index].features
    within("stream shift", features.stream_shift, 0, 8)
    within("fraction of the mix", features.mix_fraction_bits, 0, 4)
    if features.frequencies is not None:
        require(0 < len(features.frequencies) == len(model.frequencies), "a layer has the wrong number of frequencies")
    for soft_cap in (features.score_cap, features.logit_cap):
        if soft_cap:
            within("soft cap", soft_cap.cap, 0, 2**27)
    for norm in features.post_norms.values():
        within("post-norm shift", norm.shift, 0, 28 - model.stream_bits)
        require(features.has_attention and features.has_feed_forward, "a slice has post-norms")
    if features.slice_width is not None:
        within("slice width", features.slice_width, 1, 2**17)
        check_inner_width(model, features.slice_width)
        require(features.tags.isdisjoint({2, 3, 4, 12, 13, 17, 18, 19, 21}), "a feed-forward slice has features of attention")
    if features.shares_norm:
        require(index > 0 and not model.layers[index - 1].features.has_attention, "only feed-forward slices share a norm")
    if features.sinks is not None:
        check_vector("sinks", features.sinks, model.heads, 2**15)
    if features.v_biases is not None:
        check_biases(features.v_biases, model.key_heads * model.head_width)
    if features.logit_cap:
        require(index == len(model.layers) - 1, "the cap on logits is not in the last layer")
        require(len(model.head_biases) == 0, "capped logits have biases")
    if features.suppressed:
        require(index == len(model.layers) - 1, "suppressed tokens are not in the last layer")
        check_suppressed(model)
    if features.latents:
        check_latents(model, features.latents)
    if features.dense_block:
        require({5, 6} <= features.tags, "a dense block beside experts lacks them, or post-norms")
        check_dense_block(model, features.dense_block)
    if features.experts:
        check_experts(model, model.layers[index], features.experts)
    else:
        require(features.tags.isdisjoint({14, 20}), "a layer without experts has features of a router")


def check_dense_block(model: Model, block: DenseBlock) -> None:
    within("dense width", block.width, 1, 2**17)
    check_inner_width(model, block.width)
    within("dense gated shift", block.gated_shift, 1, 14)
    within("dense limb bits", block.limb_bits, 5, 12)
    for shift in (block.shift, block.sum_shift):
        within("shift of a dense block", shift, 0, 28 - model.stream_bits)


def check_latents(model: Model, latents: Latents) -> None:
    for channels in latents.parts:
        within("part of the latents", channels, 1, 2**14)
    check_whole_tiles(1 << latents.block_log, model.tile_inputs_log)
    check_whole_tiles(1 << latents.block_log, model.tile_outputs_log)
    check_whole_tiles(latents.width, model.tile_inputs_log)
    within("blocks of latents", latents.width >> latents.block_log, 1, MAX_BLOCKS)


def check_experts(model: Model, layer: Layer, experts: Experts) -> None:
    features = layer.features
    require(features.has_feed_forward, "an attention slice has experts")
    within("experts", experts.count, 2, 256)
    within("slots", experts.slots, 1, min(experts.count, 16))
    within("router shift", experts.shift, 1, 12)
    require(layer.gated_shift > 0, "experts are ungated")
    require(len(layer.gate_biases) == len(layer.down.biases) == 0, "experts have biases of gate or down")
    for inputs in (model.width, model.inner_width_of(layer)):
        check_whole_tiles(experts.count << lg(inputs), model.tile_inputs_log)
    if experts.scale_input:
        require(experts.slots == 1 and experts.renormalise, "experts that scale their input need one renormalised slot")
        require(features.tags.isdisjoint({8, 9, 20}), "experts that scale their input have other features")
    if experts.clamp:
        require(experts.clamp[0] <= experts.clamp[1], "a clamp is empty")
    if features.router_biases is not None:
        check_biases(features.router_biases, experts.count)
    if features.sigmoid_routing:
        check_sigmoid_routing(experts, features.sigmoid_routing)


def check_sigmoid_routing(experts: Experts, routing: SigmoidRouting) -> None:
    require(experts.renormalise, "sigmoid routing does not renormalise")
    require(routing.groups.bit_count() == 1 and experts.count % routing.groups == 0, "the groups do not divide the experts")
    members = experts.count // routing.groups
    require(members >= 2, "a group has one expert")
    within("active groups", routing.active_groups, 1, max(1, min(16, routing.groups - 1)))
    require(experts.slots <= routing.active_groups * members, "the active groups have too few experts")
    check_vector("biases of sigmoids", routing.biases, experts.count, 7 * 2**17)
    require(int(routing.biases.min()) >= 0, "a bias of a sigmoid is negative")


def check_whole_tiles(channels: int, tile_log: int) -> None:
    require(channels % (1 << tile_log) == 0, "a matrix does not consist of whole tiles")
    within("tiles along a matrix", channels >> tile_log, 1, 2**13)


def check_biases(biases: Array, outputs: int) -> None:
    if len(biases) > 0:
        check_vector("biases", biases, outputs, 2**30 - 1)


def check_vector(name: str, vector: Array, length: int, magnitude: int) -> None:
    require(len(vector) == length, f"{name}: {len(vector)} entries instead of {length}")
    within(f"magnitude of {name}", int(abs(vector).max()), 0, magnitude)


def within(name: str, value: int, lowest: int, highest: int) -> None:
    require(lowest <= value <= highest, f"{name}: {value} is outside [{lowest}, {highest}]")
