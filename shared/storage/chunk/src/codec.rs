//! Compresses and decompresses single pages.

use std::cell::RefCell;
use std::sync::{Mutex, PoisonError};
use std::thread;

use lz4::block::CompressionMode;
use zstd_safe::{CCtx, CParameter, DCtx};

use crate::compression::{Compression, Method};
use crate::dictionary::Dictionary;

/// The encoding of a stored page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Form {
    /// Uncompressed.
    Plain = 0,
    /// A block of LZ4.
    Lz4 = 1,
    /// A frame of Zstandard, which may need a dictionary.
    Zstd = 2,
}

impl Form {
    pub(crate) fn from_byte(byte: u8) -> Option<Form> {
        [Form::Plain, Form::Lz4, Form::Zstd]
            .into_iter()
            .find(|form| *form as u8 == byte)
    }

    /// Returns true if `bytes` is a valid stored length for this encoding.
    pub(crate) fn fits(self, bytes: usize, page_size: usize) -> bool {
        match self {
            Form::Plain => bytes == page_size,
            Form::Lz4 | Form::Zstd => (1..page_size).contains(&bytes),
        }
    }
}

/// Compresses pages.
#[derive(Default)]
pub(crate) struct Encoder {
    compression: Compression,
    zstd: Option<CCtx<'static>>,
    out: Vec<u8>,
}

impl Encoder {
    pub(crate) fn new(compression: Compression, dictionary: Option<&Dictionary>) -> Encoder {
        let zstd = match compression.method {
            Method::Zstd => Some(zstd_context(compression.level, dictionary)),
            Method::None | Method::Lz4 => None,
        };
        Encoder {
            compression,
            zstd,
            out: Vec::new(),
        }
    }

    /// Returns the encoding that compressible pages get.
    pub(crate) fn form(&self) -> Form {
        match self.compression.method {
            Method::None => Form::Plain,
            Method::Lz4 => Form::Lz4,
            Method::Zstd => Form::Zstd,
        }
    }

    /// Compresses a page, or returns it unchanged if that saves less than a sixteenth.
    pub(crate) fn encode<'a>(&'a mut self, page: &'a [u8]) -> (Form, &'a [u8]) {
        let max_bytes = page.len() - page.len() / 16;
        let (form, length) = match (&mut self.zstd, self.compression.method) {
            // Only an encoder for Zstandard has a context.
            (Some(context), _) => {
                self.out.resize(max_bytes, 0);
                // This fails if the output would exceed `max_bytes`.
                (Form::Zstd, context.compress2(&mut self.out[..], page).ok())
            }
            (None, Method::Lz4) => {
                self.out
                    .resize(lz4_flex::block::get_maximum_output_size(page.len()), 0);
                let length = match self.compression.level {
                    1 => lz4_flex::block::compress_into(page, &mut self.out).ok(),
                    // Only the C library has the high-compression mode, whose output decodes
                    // equally fast.
                    level => {
                        let mode = CompressionMode::HIGHCOMPRESSION(level.into());
                        // `false` omits the length prefix, because the page size is known.
                        lz4::block::compress_to_buffer(page, Some(mode), false, &mut self.out).ok()
                    }
                };
                (Form::Lz4, length)
            }
            (None, _) => (Form::Plain, None),
        };
        match length {
            Some(length) if length <= max_bytes => (form, &self.out[..length]),
            _ => (Form::Plain, page),
        }
    }
}

fn zstd_context(level: u8, dictionary: Option<&Dictionary>) -> CCtx<'static> {
    let mut context = CCtx::create();
    let parameters = [
        CParameter::CompressionLevel(level.into()),
        // The page's slot already identifies the dictionary, so the frame omits its id.
        CParameter::DictIdFlag(false),
    ];
    for parameter in parameters {
        context
            .set_parameter(parameter)
            .expect("a parameter of every build");
    }
    if let Some(dictionary) = dictionary {
        context
            .load_dictionary(dictionary.bytes())
            .expect("memory for a dictionary");
    }
    context
}

/// Compresses pages with a thread for each of `encoders`, of which there must be one. A result is
/// `None` if the page stays uncompressed.
#[expect(
    clippy::disallowed_methods,
    reason = "the threads only compute, so a simulation stays deterministic"
)]
pub(crate) fn encode_all(encoders: &mut [Encoder], pages: &[&[u8]]) -> Vec<Option<Vec<u8>>> {
    const PAGES_PER_TASK: usize = 32;
    let mut encoded = vec![None; pages.len()];
    let tasks = Mutex::new(
        pages
            .chunks(PAGES_PER_TASK)
            .zip(encoded.chunks_mut(PAGES_PER_TASK)),
    );
    let next_task = || tasks.lock().unwrap_or_else(PoisonError::into_inner).next();
    let work = |encoder: &mut Encoder| {
        while let Some((pages, results)) = next_task() {
            for (page, result) in pages.iter().zip(results) {
                let (form, stored) = encoder.encode(page);
                *result = (form != Form::Plain).then(|| stored.to_vec());
            }
        }
    };
    let (local_encoder, others) = encoders.split_first_mut().expect("an encoder");
    thread::scope(|scope| {
        // Start no more threads than there are full tasks.
        for encoder in others.iter_mut().take(pages.len() / PAGES_PER_TASK) {
            // If a thread cannot start, the others do its work.
            let _ = thread::Builder::new()
                .name("maniac-compress".into())
                .spawn_scoped(scope, || work(encoder));
        }
        work(local_encoder);
    });
    encoded
}

thread_local! {
    /// Zstandard's decompression context, about 100 KB.
    static DECODER: RefCell<Option<DCtx<'static>>> = const { RefCell::new(None) };
}

/// Decompresses `stored` into `page`. Returns false unless the result is exactly one page.
#[must_use]
pub(crate) fn decode(
    stored: &[u8],
    form: Form,
    dictionary: Option<&Dictionary>,
    page: &mut [u8],
) -> bool {
    let length = match form {
        Form::Plain => {
            let fits = stored.len() == page.len();
            if fits {
                page.copy_from_slice(stored);
            }
            return fits;
        }
        Form::Lz4 => lz4_flex::block::decompress_into(stored, page).ok(),
        Form::Zstd => DECODER.with_borrow_mut(|decoder| {
            let decoder = decoder.get_or_insert_with(DCtx::create);
            match dictionary {
                Some(dictionary) => decoder
                    .decompress_using_ddict(page, stored, dictionary.decoder())
                    .ok(),
                None => decoder.decompress(page, stored).ok(),
            }
        }),
    };
    length == Some(page.len())
}
