//! An event of a stream, in a form that does not depend on its encoding.

use crate::invalid_response::InvalidResponse;
use crate::json::Json;

#[derive(Debug, Clone)]
pub(crate) struct Event {
    pub name: Option<String>,
    pub data: String,
}

impl Event {
    /// Creates an event with the name of this one and other data.
    pub fn with_data(&self, data: &Json) -> Self {
        Event {
            name: self.name.clone(),
            data: data.to_string(),
        }
    }

    /// Creates an event that is named after the `type` of its data.
    pub fn typed(data: &Json) -> Self {
        Event {
            name: data["type"].as_string(),
            data: data.to_string(),
        }
    }

    /// Returns whether this is the event with which OpenAI's streams end. Its data is not JSON.
    pub fn is_done(&self) -> bool {
        self.data.trim() == "[DONE]"
    }

    pub fn json(&self) -> Result<Json<'_>, InvalidResponse> {
        Ok(Json::parse(self.data.as_bytes())?)
    }

    /// Returns the type of the event. Some clients read it from the name and others from the data,
    /// so the two must agree.
    pub fn kind(&self, data: &Json) -> Result<String, InvalidResponse> {
        match (&self.name, data["type"].as_string()) {
            (Some(name), Some(kind)) if *name != kind => Err(InvalidResponse::Malformed(
                "the name of an event differs from its type",
            )),
            (_, Some(kind)) => Ok(kind),
            (name, None) => Ok(name.clone().unwrap_or_default()),
        }
    }
}
