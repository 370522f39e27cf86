//! Keeps a value for its caller, and returns the value that is kept or an error.

mod places;

wit_bindgen::generate!({
    inline: "package test:keeper; world keeper {
        export keep: func(place: string, value: string) -> string;
    }",
});

struct Library;
export!(Library);

impl Guest for Library {
    fn keep(place: String, value: String) -> String {
        places::keep(&place, &value).unwrap_or_else(|error| error.to_string())
    }
}
