//! Constructors for structs that have required fields.

/// Defines `new` for each `Type(required: Type, ...) { optional, optional: default, ... }`.
///
/// The arguments are public API, so a new field always goes into the braces.
#[doc(hidden)]
#[macro_export]
macro_rules! constructors {
    ($(
        $name:ident($($required:ident: $type:ty),* $(,)?)
        { $($optional:ident $(: $default:expr)?),* $(,)? }
    )*) => {$(
        impl $name {
            /// Creates a value whose other fields have their defaults.
            #[allow(clippy::new_without_default, clippy::too_many_arguments)]
            pub fn new($($required: $type),*) -> Self {
                Self {
                    $($required: $required.into(),)*
                    $($optional: constructors!(@value $($default)?),)*
                }
            }
        }
    )*};
    (@value) => { Default::default() };
    (@value $default:expr) => { $default };
}
