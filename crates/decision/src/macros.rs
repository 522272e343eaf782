//! How types that rest on disk, in the log or in snapshots are declared: like in a `.proto` file, each field and variant
//! behind its number.

/// Declares types and their CBOR. The number before a field or a variant is that of the stored bytes: it is never given
/// twice. What a variant carries is numbered by its place. Derives `Debug, Clone, PartialEq, Eq, Encode, Decode`.
#[macro_export]
macro_rules! stored {
    () => {};
    ($(#[$meta:meta])* pub struct $name:ident {
        $($(#[$field_meta:meta])* $number:literal $field:ident: $type:ty),* $(,)?
    } $($rest:tt)*) => {
        #[derive(Debug, Clone, PartialEq, Eq, ::minicbor::Encode, ::minicbor::Decode)]
        $(#[$meta])*
        pub struct $name {
            $($(#[$field_meta])* #[n($number)] pub $field: $type,)*
        }

        $crate::stored! { $($rest)* }
    };
    ($(#[$meta:meta])* pub enum $name:ident {
        $($(#[$variant_meta:meta])* $number:literal $variant:ident
            $(($first:ty $(, $second:ty $(, $third:ty)?)?))?
            $({ $($(#[$field_meta:meta])* $field_number:literal $field:ident: $type:ty),* $(,)? })?
        ),* $(,)?
    } $($rest:tt)*) => {
        #[derive(Debug, Clone, PartialEq, Eq, ::minicbor::Encode, ::minicbor::Decode)]
        $(#[$meta])*
        pub enum $name {
            $($(#[$variant_meta])* #[n($number)] $variant
                $((#[n(0)] $first $(, #[n(1)] $second $(, #[n(2)] $third)?)?))?
                $({ $($(#[$field_meta])* #[n($field_number)] $field: $type,)* })?
            ,)*
        }

        $crate::stored! { $($rest)* }
    };
}

/// Declares an enum whose numbers are needed outside the stored bytes too.
#[macro_export]
macro_rules! numbers {
    ($(#[$meta:meta])* pub enum $name:ident {
        $($(#[$variant_meta:meta])* $number:literal $variant:ident),* $(,)?
    }) => {
        $crate::stored! {
            $(#[$meta])*
            #[derive(Copy, PartialOrd, Ord, Hash)]
            #[cbor(index_only)]
            pub enum $name { $($(#[$variant_meta])* $number $variant,)* }
        }

        impl $name {
            /// Every one, in the order of the numbers.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// The number that is stored, hashed and sent.
            pub const fn number(self) -> u64 {
                match self { $(Self::$variant => $number,)* }
            }
        }
    };
}

/// The same of variants that are words. A row reads: number, name, word.
#[macro_export]
macro_rules! string_enum {
    () => {};
    ($(#[$meta:meta])* pub enum $name:ident {
        $($(#[$variant_meta:meta])* $number:literal $variant:ident $word:literal),* $(,)?
    } $($rest:tt)*) => {
        $crate::numbers! {
            $(#[$meta])*
            pub enum $name { $($(#[$variant_meta])* $number $variant,)* }
        }

        impl $name {
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word,)* }
            }

            /// Reads a word back; none for an unknown one.
            pub fn from_word(word: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|known| known.as_str() == word)
            }
        }

        impl ::std::fmt::Display for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        $crate::string_enum! { $($rest)* }
    };
}
