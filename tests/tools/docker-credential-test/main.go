// A credential helper that runs in an empty image. It answers with the variable HELPER_ANSWER, as those of clouds answer
// with what their variables give them access to.
package main

import (
	"fmt"
	"os"
)

func main() {
	fmt.Println(os.Getenv("HELPER_ANSWER"))
}
