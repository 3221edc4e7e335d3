//! Compresses a response as it arrives, in slices between which other requests get their turn.

use std::io::{self, Write};
use std::mem::{replace, take};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flate2::write::GzEncoder;
use http::HeaderMap;
use hyper::body::{Body as _, Frame};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::body::{BodyError, ResponseBody};

/// An encoder takes up to a megabyte. Further responses are sent uncompressed.
static ENCODERS: Semaphore = Semaphore::const_new(128);
const SLICE_BYTES: usize = 32 << 10;
const GZIP_LEVEL: u32 = 4;
const ZSTD_LEVEL: i32 = 1;
const ZSTD_WINDOW_LOG: u32 = 17;

#[derive(Clone, Copy)]
pub(super) enum Encoding {
    Gzip,
    Zstd,
}

impl Encoding {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        }
    }

    fn start(self) -> io::Result<Box<dyn Encoder>> {
        match self {
            Self::Gzip => {
                Ok(Box::new(GzEncoder::new(Vec::<u8>::new(), flate2::Compression::new(GZIP_LEVEL))))
            }
            Self::Zstd => {
                let mut encoder = zstd::Encoder::new(Vec::<u8>::new(), ZSTD_LEVEL)?;
                encoder.window_log(ZSTD_WINDOW_LOG)?;
                Ok(Box::new(encoder))
            }
        }
    }
}

trait Encoder: Write + Send {
    fn output(&mut self) -> &mut Vec<u8>;
    fn end(&mut self) -> io::Result<()>;
}

impl Encoder for GzEncoder<Vec<u8>> {
    fn output(&mut self) -> &mut Vec<u8> {
        self.get_mut()
    }

    fn end(&mut self) -> io::Result<()> {
        self.try_finish()
    }
}

impl Encoder for zstd::Encoder<'static, Vec<u8>> {
    fn output(&mut self) -> &mut Vec<u8> {
        self.get_mut()
    }

    fn end(&mut self) -> io::Result<()> {
        self.do_finish()
    }
}

pub(crate) struct CompressedBody {
    inner: ResponseBody,
    encoder: Box<dyn Encoder>,
    input: Bytes,
    trailers: Option<HeaderMap>,
    bytes_this_turn: usize,
    needs_flush: bool,
    has_waited: bool,
    has_ended: bool,
    _permit: SemaphorePermit<'static>,
}

impl CompressedBody {
    /// Leaves `body` alone if no encoder is available.
    pub(super) fn take_over(body: &mut ResponseBody, encoding: Encoding) -> Option<Self> {
        Some(Self {
            _permit: ENCODERS.try_acquire().ok()?,
            encoder: encoding.start().ok()?,
            inner: replace(body, ResponseBody::own("")),
            input: Bytes::new(),
            trailers: None,
            bytes_this_turn: 0,
            needs_flush: false,
            has_waited: false,
            has_ended: false,
        })
    }

    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        while self.encoder.output().is_empty() {
            if self.has_ended {
                return Poll::Ready(self.trailers.take().map(|it| Ok(Frame::trailers(it))));
            }
            if let Err(error) = ready!(self.poll_step(cx)) {
                return Poll::Ready(Some(Err(error)));
            }
        }
        Poll::Ready(Some(Ok(Frame::data(take(self.encoder.output()).into()))))
    }

    fn poll_step(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        if self.bytes_this_turn >= SLICE_BYTES {
            self.bytes_this_turn = 0;
            return pin!(tokio::task::yield_now()).poll(cx).map(Ok);
        }
        if !self.input.is_empty() {
            let slice = self.input.split_to(self.input.len().min(SLICE_BYTES));
            self.bytes_this_turn += slice.len();
            (self.needs_flush, self.has_waited) = (true, false);
            return Poll::Ready(self.encoder.write_all(&slice).map_err(Into::into));
        }

        match Pin::new(&mut self.inner).poll_frame(cx) {
            Poll::Ready(Some(frame)) => match frame?.into_data() {
                Ok(data) => self.input = data,
                Err(frame) => self.trailers = frame.into_trailers().ok(),
            },
            Poll::Ready(None) => {
                self.encoder.end()?;
                self.has_ended = true;
            }
            Poll::Pending if !self.needs_flush => return Poll::Pending,
            // More data may be one turn away, and each flush makes the result larger.
            Poll::Pending if !self.has_waited => {
                self.has_waited = true;
                return pin!(tokio::task::yield_now()).poll(cx).map(Ok);
            }
            Poll::Pending => {
                self.encoder.flush()?;
                self.needs_flush = false;
            }
        }
        Poll::Ready(Ok(()))
    }
}
