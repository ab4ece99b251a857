//! Enums whose variants have names.

/// Declares an enum together with the name of each variant and the list of all, so that neither can miss a variant.
#[macro_export]
macro_rules! named_enum {
    ($(#[$attribute:meta])* $visibility:vis enum $kind:ident { $($(#[$doc:meta])* $variant:ident = $name:literal,)+ }) => {
        $(#[$attribute])*
        $visibility enum $kind {
            $($(#[$doc])* $variant,)+
        }

        impl $kind {
            /// All variants, in the order of their declaration.
            $visibility const ALL: [Self; [$($name),+].len()] = [$(Self::$variant,)+];

            /// The name of the variant.
            $visibility fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }
        }
    };
}
