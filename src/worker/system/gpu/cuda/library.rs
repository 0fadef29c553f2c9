//! The calls of `cuda.h` that DRIGS makes. They use the first visible device, and any of them may block forever.
#![expect(unsafe_code, reason = "the CUDA driver is a C library")]

use std::{
    ffi::{c_int, c_uint, c_void},
    path::Path,
    ptr,
};

use libloading::Library;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The initialized driver. The process's exit releases what it has allocated.
pub struct Cuda(&'static Library);

/// VRAM in which every byte is [`PATTERN`].
pub struct Buffer {
    address: u64,
    size: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    #[error("{function} returned error {code}")]
    Code { function: String, code: u32 },
    /// A library that this worker had is no longer found.
    #[error("{0}")]
    Removed(String),
    #[error("{0}")]
    Other(String),
}

pub const CUDA: &str = "libcuda.so.1";
pub const NVML: &str = "libnvidia-ml.so.1";
const VIDEO: &str = "libnvcuvid.so.1";
const PATTERN: u8 = 0x5A;

macro_rules! call {
    ($cuda:expr, $name:ident($($value:expr => $type:ty),*)) => {{
        let function = stringify!($name);
        // SAFETY: the types are those of `cuda.h`, and each pointer is to a live value of the size that the function writes.
        match unsafe { $cuda.0.get::<unsafe extern "C" fn($($type),*) -> c_uint>(function.as_bytes()).map(|it| it($($value),*)) } {
            Ok(0) => Ok(()),
            Ok(code) => Err(Error::Code { function: function.to_owned(), code }),
            Err(_) => Err(Error::Other(format!("the CUDA driver has no {function}"))),
        }
    }};
}

/// Returns the loader's message if it finds no file for `library`. Calls none of the library's functions.
pub fn absence(library: &Path) -> Option<String> {
    // SAFETY: the driver's initializers have no preconditions.
    match unsafe { Library::new(library) } {
        // The driver's libraries are not made to be unloaded.
        Ok(loaded) => {
            std::mem::forget(loaded);
            None
        }
        Err(error) => Some(error.to_string()).filter(|it| it.contains("No such file")),
    }
}

impl Cuda {
    /// Loads `library`, or else the system's driver.
    pub fn open(library: Option<&Path>) -> Result<Cuda, Error> {
        // SAFETY: the library's initializers have no preconditions.
        let library = unsafe { Library::new(library.unwrap_or(Path::new(CUDA))) };
        let cuda = Cuda(Box::leak(Box::new(library.map_err(|it| Error::Other(it.to_string()))?)));
        call!(cuda, cuInit(0 => c_uint)).map(|()| cuda)
    }

    pub fn count(&self) -> Result<i32, Error> {
        let mut count = 0;
        call!(self, cuDeviceGetCount(&mut count => *mut c_int)).map(|()| count)
    }

    pub fn uuid(&self) -> Result<Uuid, Error> {
        let (device, mut bytes) = (self.device()?, [0; 16]);
        call!(self, cuDeviceGetUuid_v2(&mut bytes => *mut [u8; 16], device => c_int))?;
        Ok(Uuid::from_bytes(bytes))
    }

    pub fn create_context(&self) -> Result<*mut c_void, Error> {
        let (device, mut context) = (self.device()?, ptr::null_mut());
        call!(self, cuDevicePrimaryCtxRetain(&mut context => *mut *mut c_void, device => c_int))?;
        Ok(context)
    }

    pub fn allocate(&self, size: usize) -> Result<Buffer, Error> {
        let (context, mut address) = (self.create_context()?, 0);
        call!(self, cuCtxSetCurrent(context => *mut c_void))?;
        call!(self, cuMemAlloc_v2(&mut address => *mut u64, size => usize))?;
        call!(self, cuMemsetD8_v2(address => u64, PATTERN => u8, size => usize))?;
        Ok(Buffer { address, size })
    }

    /// Asks the video library whether it can decode H.264. Returns `None` if there is no such library.
    pub fn query_decoder(&self) -> Option<Result<(), Error>> {
        // SAFETY: the library's initializers have no preconditions.
        let video = Cuda(Box::leak(Box::new(unsafe { Library::new(VIDEO) }.ok()?)));
        // A `CUVIDDECODECAPS` of `cuviddec.h`, which is shorter. It begins with the codec and the chroma format.
        let mut caps = [0; 64];
        caps[..2].copy_from_slice(&[4, 1]);
        let set = |context| call!(self, cuCtxSetCurrent(context => *mut c_void));
        let query = |()| call!(video, cuvidGetDecoderCaps(caps.as_mut_ptr() => *mut u32));
        Some(self.create_context().and_then(set).and_then(query))
    }

    /// Reads the start of the buffer back.
    pub fn verify(&self, buffer: &Buffer) -> Result<(), Error> {
        let mut copy = vec![0; buffer.size.min(1 << 20)];
        call!(self, cuMemcpyDtoH_v2(copy.as_mut_ptr() => *mut u8, buffer.address => u64, copy.len() => usize))?;
        let is_intact = copy.iter().all(|it| *it == PATTERN);
        is_intact
            .then_some(())
            .ok_or_else(|| Error::Other("the contents of the VRAM have changed".into()))
    }

    fn device(&self) -> Result<c_int, Error> {
        let mut device = 0;
        call!(self, cuDeviceGet(&mut device => *mut c_int, 0 => c_int)).map(|()| device)
    }
}
