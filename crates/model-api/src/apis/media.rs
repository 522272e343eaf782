//! OpenAI's APIs for images, speech and transcription.
//!
//! These requests have no output limit, and many responses report no usage. Reading a request
//! therefore also produces the usage that is charged if the response has none.

use bytes::Bytes;
use futures::FutureExt as _;

use crate::constants;
use crate::estimate;
use crate::format::{Format, Progress, Stage};
use crate::invalid_response::InvalidResponse;
use crate::json::Json;
use crate::meter::Meter;
use crate::request::{self, InvalidRequest, MODEL_MAX, Request};
use crate::stream::event::Event;
use crate::tool::Review;
use crate::usage::{Usage, count};

/// The levels of a response that contain the usage.
pub(crate) const LEVELS: usize = 4;
/// The most parts in a form.
const PARTS_MAX: usize = 256;
/// The most bytes of a form's field that are read as text.
const FIELD_BYTES_MAX: usize = 256 << 10;
/// The starts of the names of the fields that can be files.
const FILE_FIELDS: [&str; 4] = ["file", "image", "input_reference", "mask"];

/// A request body in the format `multipart/form-data`.
#[derive(Default)]
pub(crate) struct Form {
    /// An object with the fields that are not files. Whole numbers are numbers, as they are in JSON.
    pub fields: Json<'static>,
    pub files: Vec<Bytes>,
}

impl Form {
    /// Parses a body. Returns `None` if its content type is not that of a form.
    pub fn parse(content_type: &str, body: &Bytes) -> Result<Option<Self>, InvalidRequest> {
        let Ok(boundary) = multer::parse_boundary(content_type) else {
            return Ok(None);
        };
        // Servers differ in which of two boundaries counts.
        if content_type.to_ascii_lowercase().matches("boundary").count()
            > 1 + boundary.to_ascii_lowercase().matches("boundary").count()
        {
            return Err(InvalidRequest::Form);
        }
        // Text before the first boundary could be JSON, which some servers would read instead.
        if !body.trim_ascii_start().starts_with(b"--") {
            return Err(InvalidRequest::Form);
        }
        let chunks = futures::stream::iter([Ok::<_, !>(body.clone())]);
        let mut parts = multer::Multipart::new(chunks, boundary);
        let read = async {
            let mut form = Form::default();
            for _ in 0..PARTS_MAX {
                let Some(part) = parts.next_field().await.ok()? else {
                    return Some(form);
                };
                if count_names(&part) != 1 {
                    return None;
                }
                let (name, has_file_name) = (part.name()?.to_owned(), part.file_name().is_some());
                let bytes = part.bytes().await.ok()?;
                let is_file = FILE_FIELDS.iter().any(|start| name.starts_with(start))
                    && (has_file_name || name == "file");
                // Servers differ in which of two fields counts, and in whether a file is also a field.
                let is_ambiguous = has_file_name || (form.fields.has(&name) && !name.ends_with("[]"));
                if !is_file && (is_ambiguous || bytes.len() > FIELD_BYTES_MAX) {
                    return None;
                } else if is_file {
                    form.files.push(bytes);
                } else {
                    let text = String::from_utf8_lossy(&bytes);
                    form.fields.set(
                        &name,
                        text.parse::<u64>()
                            .map_or_else(|_| Json::from(&*text), Json::from),
                    );
                }
            }
            None
        };
        // The whole body is in memory, so the future never waits.
        read.now_or_never()
            .flatten()
            .map(Some)
            .ok_or(InvalidRequest::Form)
    }
}

/// Counts the parameters that a server could take for the name of a part, including `name*`.
fn count_names(part: &multer::Field<'_>) -> usize {
    let headers = part.headers().get_all("content-disposition").iter();
    headers
        .flat_map(|header| header.as_bytes().split(|byte| *byte == b';'))
        .filter_map(|parameter| parameter.split(|byte| b"=*".contains(byte)).next())
        .filter(|key| key.trim_ascii().eq_ignore_ascii_case(b"name"))
        .count()
}

pub(crate) fn read_images(request: &mut Request, body: &Json, files: &[Bytes]) -> Result<(), InvalidRequest> {
    request::check_spelling(body, &["model", "n"])?;
    request.read_candidates(&body["n"], "n")?;
    let images = u64::try_from(files.len() + body["images"].items().len()).unwrap_or(u64::MAX);
    let input_tokens = estimate::value(&body["prompt"]) + images.saturating_mul(constants::IMAGE);
    request.add_output_modality("image");
    request.set_unreported_usage(Usage {
        input_tokens,
        output_tokens: constants::IMAGE_TOKENS_UNREPORTED * u64::from(request.candidates),
        is_estimated: true,
        ..Usage::default()
    });
    request.max_output_tokens = Some(constants::IMAGE_TOKENS_HELD);
    Ok(())
}

pub(crate) fn read_speech(request: &mut Request, body: &Json) -> Result<(), InvalidRequest> {
    request::check_spelling(body, &["model", "input", "speed"])?;
    let text = body["input"]
        .as_str()
        .ok_or(request::invalid("input", "a string"))?;
    let characters = u64::try_from(text.chars().count()).unwrap_or(u64::MAX);
    request.set_unreported_usage(match is_priced_by_token(&request.model) {
        true => Usage {
            input_tokens: estimate::text(&text) + estimate::value(&body["instructions"]),
            output_tokens: characters
                .saturating_mul(constants::SPEECH_TOKENS_PER_CHARACTER * slowdown(&body["speed"])),
            is_estimated: true,
            ..Usage::default()
        },
        false => Usage {
            details: [("input_characters".to_owned(), characters)].into(),
            ..Usage::default()
        },
    });
    Ok(())
}

pub(crate) fn read_transcription(
    request: &mut Request,
    body: &Json,
    files: &[Bytes],
) -> Result<(), InvalidRequest> {
    request::check_spelling(body, &["model", "response_format"])?;
    request.expects_plain_text = matches!(&*body["response_format"].text(), "text" | "srt" | "vtt");
    if files.is_empty() || body.has("url") || body.has("file_url") || body.has("file_id") {
        return Err(InvalidRequest::Unsupported(
            "the length of the recording is unknown; upload it in the field `file`",
        ));
    }
    let seconds: u64 = files.iter().map(|file| duration(file)).sum();
    let (audio_tokens, is_estimated) = (seconds * constants::AUDIO_TOKENS_PER_SECOND, true);
    request.set_unreported_usage(match is_priced_by_token(&request.model) {
        true => Usage {
            input_tokens: audio_tokens + estimate::value(&body["prompt"]),
            output_tokens: seconds * constants::TRANSCRIPT_TOKENS_PER_SECOND,
            details: [("input_audio_tokens".to_owned(), audio_tokens)].into(),
            is_estimated,
            ..Usage::default()
        },
        false => Usage {
            is_estimated,
            ..audio_usage(seconds)
        },
    });
    Ok(())
}

/// Reads the name of the model for a request whose format is unknown.
pub(crate) fn model_name(body: &Json) -> Option<String> {
    body["model"]
        .as_string()
        .filter(|model| request::is_valid_name(model, MODEL_MAX))
}

/// The other audio models are priced by character or by second.
fn is_priced_by_token(model: &str) -> bool {
    model.contains("gpt-4o") || model.contains("gemini")
}

/// Returns how many times longer speech is at this speed, rounded up. The lowest speed is 0.25.
fn slowdown(speed: &Json) -> u64 {
    match speed.to_string().trim_matches('"').parse() {
        Ok(..0.5) => 4,
        Ok(..1.0_f64) => 2,
        _ => 1,
    }
}

/// Estimates the length of a recording in seconds.
fn duration(file: &[u8]) -> u64 {
    let rate = wav_byte_rate(file)
        .unwrap_or(0)
        .max(constants::AUDIO_BYTES_PER_SECOND);
    u64::try_from(file.len())
        .unwrap_or(u64::MAX)
        .div_ceil(rate)
        .max(1)
}

/// Computes the bytes per second of an uncompressed WAV file. Decoders ignore the rate that it states.
fn wav_byte_rate(file: &[u8]) -> Option<u64> {
    let number = |start: usize, end: usize| {
        let bytes = file.get(start..end)?.iter().rev();
        Some(bytes.fold(0, |number, byte| number << 8 | u64::from(*byte)))
    };
    let (format, channels, samples, bits) =
        (number(20, 22)?, number(22, 24)?, number(24, 28)?, number(34, 36)?);
    let is_pcm = file.starts_with(b"RIFF") && file.get(8..16) == Some(b"WAVEfmt ") && format == 1;
    (is_pcm && bits <= 32).then(|| samples * channels * bits / 8)
}

fn audio_usage(seconds: u64) -> Usage {
    Usage {
        details: [("input_audio_seconds".to_owned(), seconds)].into(),
        ..Usage::default()
    }
}

pub(crate) struct Reader {
    /// Whether the output tokens are those of images.
    pub generates_images: bool,
}

impl Format for Reader {
    fn read_body(&mut self, body: &Json, meter: &mut Meter) {
        let usage = &body["usage"];
        let seconds = [
            &usage["seconds"],
            &usage["prompt_audio_seconds"],
            &body["duration"],
        ];
        let seconds = seconds.into_iter().find_map(whole_seconds);
        let tokens = usage
            .has("input_tokens")
            .then(|| self.read_tokens(usage))
            .flatten();
        if let Some(reported) = tokens.or(seconds.map(audio_usage)) {
            meter.record_usage(Some(reported));
        }
        meter.record_stated_cost(usage);
    }

    fn review_body(&self, _: &mut Json, _: &mut Review) -> Result<(), InvalidResponse> {
        Ok(())
    }

    fn read_event(
        &mut self,
        event: &Event,
        progress: &mut Progress,
        meter: &mut Meter,
    ) -> Result<bool, InvalidResponse> {
        if event.is_done() {
            progress.stage = Stage::Complete;
            return Ok(true);
        }
        let data = event.json()?;
        self.read_body(&data, meter);
        let kind = event.kind(&data)?;
        if kind.ends_with(".done") || kind.ends_with(".completed") {
            progress.stage = Stage::MayEnd;
        }
        Ok(!progress.read_error(event, &data, "choices"))
    }

    fn review_events(&self, held: &[Event], _: &mut Review) -> Result<Vec<Event>, InvalidResponse> {
        Ok(held.to_vec())
    }
}

impl Reader {
    fn read_tokens(&self, json: &Json) -> Option<Usage> {
        let mut usage = Usage::from_openai(json, "input", "output")?;
        // Transcriptions have their own spelling of the details.
        usage.add_detail("input_audio_tokens", &json["input_token_details"]["audio_tokens"])?;
        if self.generates_images {
            let text = count(&json["output_tokens_details"]["text_tokens"])?;
            let images = usage.output_tokens.saturating_sub(text);
            usage.details.insert("output_image_tokens".to_owned(), images);
        }
        Some(usage)
    }
}

/// Reads a duration, which can have a fraction or be a string, and rounds it up.
fn whole_seconds(value: &Json) -> Option<u64> {
    let seconds: f64 = value.to_string().trim_matches('"').parse().ok()?;
    format!("{:.0}", seconds.ceil()).parse().ok()
}
