//! Recognizes common causes of failure in the last lines of a job's output. Does no I/O.

use serde::{Deserialize, Serialize};

/// A recognized cause of failure. Variants are ordered from most to least informative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Symptom {
    /// The GPU ran out of memory.
    Vram,
    /// The container lost access to its GPU devices, as happens after a systemd reload.
    ContainerGpu,
    /// `/dev/shm` is full or too small, or lacks a file.
    SharedMemory,
    /// The output says that a process of the job got SIGKILL. This is reported as an OOM kill only if the kernel's count of OOM
    /// kills confirms it.
    Killed,
    /// A host memory allocation failed, without an OOM kill.
    Memory,
    /// An error that can mean that the GPU ran out of memory, but that also has other causes.
    MaybeVram,
    /// NVDEC or NVENC has failed, as they do when the device filter hides the machine's other GPUs.
    HiddenGpu,
}

/// A symptom and the output line that shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub symptom: Symptom,
    pub line: String,
}

/// A rule for recognizing a cause of failure in a job's output. A line matches if it contains all the substrings in order. A
/// leading `^` means that the substring must start the line.
type Pattern = (Symptom, &'static [&'static str]);

const PATTERNS: &[Pattern] = &[
    // PyTorch
    (Symptom::Vram, &["OutOfMemoryError: ", " out of memory."]),
    (Symptom::Vram, &["RuntimeError: CUDA out of memory."]),
    (Symptom::Vram, &["RuntimeError: HIP out of memory."]),
    (Symptom::Vram, &["CUDA error: out of memory"]),
    // CUDA, and libraries that pass on its errors
    (Symptom::Vram, &["cudaMalloc", " failed: out of memory"]),
    (Symptom::Vram, &["CUDA_ERROR_OUT_OF_MEMORY"]),
    (Symptom::Vram, &["cudaErrorMemoryAllocation"]),
    (Symptom::Vram, &["CUBLAS_STATUS_ALLOC_FAILED"]),
    (Symptom::Vram, &["NCCL WARN Cuda failure", "'out of memory'"]),
    (Symptom::Vram, &["NCCL WARN Failed to CUDA ", "alloc "]),
    // llama.cpp
    (Symptom::Vram, &["failed to allocate CUDA", " buffer of size"]),
    (Symptom::Vram, &["failed to allocate ROCm", " buffer of size"]),
    (Symptom::Vram, &["unable to allocate CUDA", " buffer"]),
    (Symptom::Vram, &["unable to allocate ROCm", " buffer"]),
    // TensorFlow
    (Symptom::Vram, &["OOM when allocating tensor", "device:GPU"]),
    // JAX
    (Symptom::Vram, &["INTERNAL: Failed to allocate ", " bytes for new constant"]),
    (Symptom::Vram, &["RESOURCE_EXHAUSTED: Out of memory while trying to allocate"]),
    (Symptom::Vram, &["RESOURCE_EXHAUSTED: Failed to allocate request for"]),
    (Symptom::Vram, &["Resource exhausted: Out of memory while trying to allocate"]),
    // vLLM
    (Symptom::Vram, &["No available memory for the cache blocks"]),
    (Symptom::Vram, &["Free memory on device ", " is less than desired GPU memory utilization"]),
    // HAMi
    (Symptom::Vram, &["[HAMI-core ERROR", "Device ", " OOM "]),
    (Symptom::ContainerGpu, &["Failed to initialize NVML: Unknown Error"]),
    (Symptom::SharedMemory, &["DataLoader worker (pid", "is killed by signal: Bus error"]),
    (Symptom::SharedMemory, &["insufficient shared memory (shm)"]),
    (Symptom::SharedMemory, &["No space left on device", "/dev/shm"]),
    (Symptom::Killed, &["Signal 9 (SIGKILL) received by PID"]),
    (Symptom::Killed, &["DataLoader worker (pid", "is killed by signal: Killed"]),
    (Symptom::Memory, &["^MemoryError"]),
    (Symptom::Memory, &["ArrayMemoryError: Unable to allocate"]),
    (Symptom::Memory, &["DefaultCPUAllocator: can't allocate memory"]),
    (Symptom::Memory, &["failed to allocate CPU buffer"]),
    (Symptom::Memory, &["ggml_backend_cpu_buffer_type_alloc_buffer: failed"]),
    // An out-of-bounds read can also cause this error.
    (Symptom::MaybeVram, &["CUBLAS_STATUS_NOT_INITIALIZED"]),
    // NVDEC and NVENC (NVIDIA/nvidia-container-toolkit#1249, NVIDIA/open-gpu-kernel-modules#826)
    (Symptom::HiddenGpu, &["CUDA_ERROR_NO_DEVICE"]),
    (Symptom::HiddenGpu, &["cuvid", " 100"]),
    (Symptom::HiddenGpu, &["OpenEncodeSessionEx", "unsupported device"]),
    (Symptom::HiddenGpu, &["OpenEncodeSessionEx", "error 2"]),
];

/// Output lines with these substrings are not treated as the cause of a failure, because the program recovered from the error.
const HARMLESS: [&str; 4] = ["WARNING", "Warning:", "not a failure", "retrying"];
/// How programs report a missing file, in lower case.
const NOT_FOUND: [&str; 4] = ["no such file", "notfound", "not found", "not exist"];
const MAX_LINE_CHARS: usize = 300;

/// Returns the most informative symptom in `output`, with the last line that shows it.
pub fn find(output: &str) -> Option<Finding> {
    let lines =
        output.lines().map(str::trim).filter(|line| !HARMLESS.iter().any(|it| line.contains(it)));
    let found = lines.clone().filter_map(|line| Some((classify(line)?, line)));
    let missing = || Some((Symptom::SharedMemory, lines.rev().find(|it| misses_shm_file(it))?));
    let (symptom, line) = found.rev().min_by_key(|(symptom, _)| *symptom).or_else(missing)?;
    Some(Finding { symptom, line: line.chars().take(MAX_LINE_CHARS).collect() })
}

/// Looks only at the part of the line that a [`Finding`] keeps.
fn misses_shm_file(line: &str) -> bool {
    let line = String::from_iter(line.chars().take(MAX_LINE_CHARS)).to_lowercase();
    line.contains("/dev/shm/") && NOT_FOUND.iter().any(|it| line.contains(it))
}

fn classify(line: &str) -> Option<Symptom> {
    let matching = PATTERNS.iter().filter(|(_, pieces)| has_all(line, pieces));
    matching.map(|(symptom, _)| *symptom).min()
}

fn has_all(line: &str, pieces: &[&str]) -> bool {
    let mut rest = line;
    pieces.iter().all(|piece| {
        let offset = match piece.strip_prefix('^') {
            Some(piece) => rest.starts_with(piece).then_some(piece.len()),
            None => rest.find(piece).map(|offset| offset + piece.len()),
        };
        rest = &rest[offset.unwrap_or(0)..];
        offset.is_some()
    })
}

impl Finding {
    /// Whether the explanation can be true of a job with this isolation.
    pub(crate) fn applies(&self, is_contained: bool, has_own_shm: bool) -> bool {
        (is_contained || self.symptom != Symptom::ContainerGpu)
            && (has_own_shm || !misses_shm_file(&self.line))
    }

    /// Returns a user-facing explanation of the failure.
    pub fn explain(&self) -> String {
        let line = &self.line;
        match self.symptom {
            Symptom::Vram | Symptom::Killed => line.clone(),
            Symptom::ContainerGpu => format!("the container lost access to its GPUs: {line}"),
            Symptom::SharedMemory if misses_shm_file(line) => format!(
                "the job had its own, empty /dev/shm; to get the machine's, name a file or directory that exists there, as in `-e DATA=/dev/shm/NAME`: {line}"
            ),
            Symptom::SharedMemory => {
                format!("/dev/shm is full; try fewer data loader workers: {line}")
            }
            Symptom::Memory => format!("a host memory allocation failed: {line}"),
            Symptom::MaybeVram => format!("the GPU may have run out of memory: {line}"),
            Symptom::HiddenGpu => format!(
                "NVIDIA's video libraries can fail like this if they cannot open the machine's other GPUs; try --no-device-filter: {line}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    /// GPU out-of-memory errors from users' reports.
    const VRAM: &[&str] = &[
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 1024.00 MiB. GPU 0 has a total capacity of 10.87 GiB of which 1010.88 MiB is free.",
        "torch.cuda.OutOfMemoryError: CUDA out of memory. Tried to allocate 55.57 GiB. GPU 0 has a total capacty of 12.00 GiB of which 9.02 GiB is free.",
        "RuntimeError: CUDA out of memory. Tried to allocate 12.50 MiB (GPU 0; 10.92 GiB total capacity; 8.57 MiB already allocated; 9.28 GiB free; 4.68 MiB cached)",
        "OutOfMemoryError: CUDA out of memory. Tried to allocate 192.00 MiB (GPU 0; 4.00 GiB total capacity;",
        "torch.OutOfMemoryError: HIP out of memory. Tried to allocate 2.00 GiB.",
        "ggml_backend_cuda_buffer_type_alloc_buffer: allocating 144817.04 MiB on device 0: cudaMalloc failed: out of memory",
        "llama_model_load: error loading model: unable to allocate CUDA0 buffer",
        "ResourceExhaustedError (see above for traceback): OOM when allocating tensor with shape[64,2016,9,9] and type float on /job:localhost/replica:0/task:0/device:GPU:0 by allocator GPU_0_bfc",
        "(0) Resource exhausted: OOM when allocating tensor with shape[16,112,112,147] and type float on /job:localhost/replica:0/task:0/device:GPU:0 by allocator GPU_0_bfc",
        "jaxlib.xla_extension.XlaRuntimeError: RESOURCE_EXHAUSTED: Out of memory while trying to allocate 4770354232 bytes.",
        "jaxlib.xla_extension.XlaRuntimeError: INTERNAL: Failed to allocate 98697216 bytes for new constant",
        "RESOURCE_EXHAUSTED: Failed to allocate request for 176.00MiB (184549376B) on device ordinal 0",
        "RuntimeError: Internal: Failed to load in-memory CUBIN: CUDA_ERROR_OUT_OF_MEMORY: out of memory",
        "RuntimeError: CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
        "enqueue.cc:1085 NCCL WARN Cuda failure 'out of memory'",
        "include/alloc.h:185 NCCL WARN Failed to CUDA calloc 6291456 bytes",
        "ValueError: No available memory for the cache blocks. Try increasing `gpu_memory_utilization`",
        "ValueError: Free memory on device cuda:0 (19.77/22.05 GiB) on startup is less than desired GPU memory utilization (0.9, 19.84 GiB)",
        "Error: llama runner process has terminated: CUDA error: out of memory",
        "[HAMI-core ERROR (pid:1 thread=1 allocator.c:53)]: Device 0 OOM 18446744073707737660 / 24146608128",
    ];

    const OTHERS: &[&str] = &[
        "RuntimeError: CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`",
        "alloc_tensor_range: failed to allocate CPU buffer of size 437944320",
        "RuntimeError: DataLoader worker (pid 13) is killed by signal: Bus error.",
        "RuntimeError: DataLoader worker (pid 13) is killed by signal: Killed.",
        "traceback : Signal 9 (SIGKILL) received by PID 79468",
        "MemoryError",
        "numpy.core._exceptions._ArrayMemoryError: Unable to allocate 59.6 GiB for an array",
        "Failed to initialize NVML: Unknown Error",
    ];

    /// Lines that must not match any symptom.
    const NONE: &[&str] = &[
        "triton.runtime.errors.OutOfResources: out of resource: shared memory, Required: 81920, Hardware limit: 65536.",
        "RuntimeError: CUDA error: device-side assert triggered",
        "OSError: [Errno 28] No space left on device",
        "print: my OOM handler is ready",
        "ProcessGroupNCCL.cpp:607] [Rank 0] Watchdog caught collective operation timeout",
        "WARNING:megatron.core.utils:CUDA out of memory. Tried to allocate 2.32 GiB. GPU 0",
        "Allocator (GPU_0_bfc) ran out of memory trying to allocate 2.50GiB. The caller indicates that this is not a failure",
        "RuntimeError: CUDA out of memory. Tried to allocate 2.50GiB; retrying with half the batch",
        "class MyMemoryError(Exception):",
        "Failed to initialize NVML: Driver/library version mismatch",
    ];

    #[test]
    fn recognizes_gpu_out_of_memory_errors() {
        let missed = VRAM.iter().filter(|line| classify(line) != Some(Symptom::Vram));
        assert_eq!(missed.collect::<Vec<_>>(), Vec::<&&str>::new());
    }

    #[test]
    fn report_53_55_56_similar_errors_are_not_gpu_oom() {
        let describe = |line: &&str| format!("{:?} {line:.50}\n", find(line).map(|it| it.symptom));
        expect![[r#"
            Some(MaybeVram) RuntimeError: CUDA error: CUBLAS_STATUS_NOT_INITIA
            Some(Memory) alloc_tensor_range: failed to allocate CPU buffer 
            Some(SharedMemory) RuntimeError: DataLoader worker (pid 13) is killed
            Some(Killed) RuntimeError: DataLoader worker (pid 13) is killed
            Some(Killed) traceback : Signal 9 (SIGKILL) received by PID 794
            Some(Memory) MemoryError
            Some(Memory) numpy.core._exceptions._ArrayMemoryError: Unable t
            Some(ContainerGpu) Failed to initialize NVML: Unknown Error
        "#]]
        .assert_eq(&OTHERS.iter().map(describe).collect::<String>());
        let wrong = NONE.iter().filter(|line| find(line).is_some());
        assert_eq!(wrong.collect::<Vec<_>>(), Vec::<&&str>::new());
    }

    #[test]
    fn errors_of_the_video_libraries_name_the_flag() {
        for line in [
            "ctx->cvdl->cuvidGetDecoderCaps(&ctx->caps8) failed -> CUDA_ERROR_NO_DEVICE: no CUDA-capable device is detected",
            "[h264_nvenc @ 0x55] OpenEncodeSessionEx failed: unsupported device (2): (no details)",
            "cuvidGetDecoderCaps(&decodecaps) returned error 100",
        ] {
            assert!(find(line).unwrap().explain().contains("--no-device-filter"), "{line}");
        }
        assert_eq!(
            find("[h264_nvenc @ 0x55] OpenEncodeSessionEx failed: incompatible client key (21)"),
            None
        );
    }

    #[test]
    fn a_missing_file_in_a_private_shm_is_explained() {
        for line in [
            "FileNotFoundError: Unable to find '/dev/shm/train.csv'",
            "cat: /dev/shm/data: No such file or directory",
            "ValueError: path /dev/shm/imagenet does not exist",
        ] {
            let finding = find(line).unwrap();
            assert!(finding.explain().contains("-e DATA=/dev/shm/NAME"));
            assert!(finding.applies(false, true) && !finding.applies(false, false));
            assert_eq!(find(&format!("MemoryError\n{line}")).unwrap().symptom, Symptom::Memory);
        }
        assert_eq!(find("reading /dev/shm/data\ncat: labels: No such file or directory"), None);
    }

    #[test]
    fn the_most_informative_line_wins() {
        let output = format!(
            "epoch 1\n{}\nTraceback (most recent call last):\n  File \"train.py\", line 7\n{}\n{}\n{}\nbye\n",
            VRAM[2], OTHERS[0], VRAM[0], OTHERS[4]
        );
        assert_eq!(find(&output).unwrap().line, VRAM[0]);
        assert_eq!(find("epoch 1\nbye\n"), None);
    }
}
