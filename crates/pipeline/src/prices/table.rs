//! Reads price tables: the built-in one, and files that replace it.

use std::io::{Read as _, Write as _};
use std::sync::{Arc, LazyLock};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use genai_prices::Calculator;
use haltgate_conversions::admin::PRICE_FILE_BYTES_MAX;
use haltgate_decision::{Digest, DurationNs, Timestamp, hex};
use haltgate_protocol::agent::nanoseconds;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_state_machine::row::price::PriceFile;

/// The address of the newest table.
pub const DOWNLOAD_URL: &str = genai_prices::REMOTE_DATA_URL;

/// The output of `scripts/generate/price-table`: a line with the version and the date, and then the
/// table.
const BUILT_IN_TEXT: &str = include_str!("built_in_table.txt");
/// The maximum size of a table, which is about 15 times that of the current one. It bounds the
/// memory that decompressing a file takes.
const JSON_BYTES_MAX: usize = 16 << 20;

static BUILT_IN: LazyLock<Option<Calculator>> =
    LazyLock::new(|| Calculator::from_json(BUILT_IN_TEXT.split_once('\n')?.1).ok());

/// The list prices of language models. Cloning it is cheap.
#[derive(Debug, Clone)]
pub struct PriceTable {
    /// The table that was loaded from a file, or `None` for the built-in one.
    loaded: Option<Arc<Loaded>>,
}

#[derive(Debug)]
struct Loaded {
    calculator: Calculator,
    version: String,
    date: Timestamp,
}

/// The reason why a file is not a valid price table.
#[derive(Debug, thiserror::Error)]
pub enum PriceTableError {
    /// The file exceeds a size limit.
    #[error("the price table is larger than 16 MiB, or than 512 KiB after compression")]
    TooLarge,
    /// The file cannot be compressed or decompressed.
    #[error("the price table is not valid gzip data: {0}")]
    Gzip(#[from] std::io::Error),
    /// The file does not have the format of the genai-prices project.
    #[error("the price table is invalid: {0}")]
    Format(#[from] genai_prices::Error),
    /// The file would make every model unknown.
    #[error("the price table lists no models")]
    Empty,
}

impl PriceTable {
    /// Returns the table that is compiled into the executable. It is parsed on first use.
    pub const fn built_in() -> Self {
        Self { loaded: None }
    }

    /// Compresses a table in the JSON format of the genai-prices project, without validating it.
    ///
    /// # Errors
    /// Fails if the table is too large.
    pub fn compress(json: &[u8], date: Timestamp) -> Result<PriceFile, PriceTableError> {
        if json.len() > JSON_BYTES_MAX {
            return Err(PriceTableError::TooLarge);
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(json)?;
        match encoder.finish()? {
            gzip if gzip.len() > PRICE_FILE_BYTES_MAX => Err(PriceTableError::TooLarge),
            gzip => Ok(PriceFile { gzip, date }),
        }
    }

    /// Reads a compressed table.
    ///
    /// # Errors
    /// Fails if the file is too large, is not a valid table, or lists no models.
    pub fn from_file(file: &PriceFile) -> Result<Self, PriceTableError> {
        let mut json = Vec::new();
        let limit = u64::try_from(JSON_BYTES_MAX + 1).unwrap_or(u64::MAX);
        GzDecoder::new(file.gzip.as_slice())
            .take(limit)
            .read_to_end(&mut json)?;
        if json.len() > JSON_BYTES_MAX {
            return Err(PriceTableError::TooLarge);
        }
        let calculator = Calculator::from_json(&json)?;
        if calculator
            .providers()
            .all(|provider| provider.models().next().is_none())
        {
            return Err(PriceTableError::Empty);
        }
        let loaded = Loaded {
            calculator,
            version: format!("sha256-{:.16}", hex(Digest::sha256(&file.gzip).as_bytes())),
            date: file.date,
        };
        Ok(Self {
            loaded: Some(Arc::new(loaded)),
        })
    }

    /// Returns the name under which audit entries record the table.
    pub fn version(&self) -> &str {
        self.loaded
            .as_ref()
            .map_or_else(|| built_in_header().0, |loaded| &loaded.version)
    }

    /// Returns the table's version and date.
    pub fn info(&self) -> admin::PriceTableInfo {
        let (_, built_in_date) = built_in_header();
        admin::PriceTableInfo {
            version: self.version().to_owned(),
            date_ns: nanoseconds(self.loaded.as_ref().map_or(built_in_date, |loaded| loaded.date)),
            built_in_date_ns: nanoseconds(built_in_date),
        }
    }

    /// Returns the parsed table. It is `None` only if the built-in table is invalid, which a test
    /// rules out.
    pub(super) fn calculator(&self) -> Option<&Calculator> {
        match &self.loaded {
            Some(loaded) => Some(&loaded.calculator),
            None => BUILT_IN.as_ref(),
        }
    }
}

/// Returns the version and the date of the built-in table.
fn built_in_header() -> (&'static str, Timestamp) {
    let mut words = BUILT_IN_TEXT.split_ascii_whitespace();
    let version = words.next().unwrap_or_default();
    let seconds = words.next().and_then(|seconds| seconds.parse().ok());
    (
        version,
        Timestamp::ZERO.plus(DurationNs::from_secs(seconds.unwrap_or(0))),
    )
}
