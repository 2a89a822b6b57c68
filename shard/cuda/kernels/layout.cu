// Reports the sizes and field offsets of the structs shared with the host (see `circuit.cuh`).
extern "C" __global__ void layout(u32* out) {
    if (blockIdx.x != 0 || threadIdx.x != 0) return;
    Source s;
    BaseTerm b;
    TermGroup e;
    u32 k = 0;
    out[k++] = sizeof(QM31);
    out[k++] = sizeof(Source);
    out[k++] = (u32)((char*)&s.low_mask - (char*)&s);
    out[k++] = (u32)((char*)&s.first - (char*)&s);
    out[k++] = sizeof(BaseTerm);
    out[k++] = (u32)((char*)&b.factors - (char*)&b);
    out[k++] = sizeof(TermGroup);
    out[k++] = (u32)((char*)&e.common - (char*)&e);
}
