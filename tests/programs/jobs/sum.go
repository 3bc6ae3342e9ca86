// Answers /N with the sum of all N so far.
package main

import (
	"fmt"
	"log"
	"net/http"
	"strconv"
	"sync/atomic"
)

func main() {
	var sum atomic.Int64
	http.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		n, _ := strconv.ParseInt(r.URL.Path[1:], 10, 64)
		fmt.Fprint(w, sum.Add(n))
	})
	log.Fatal(http.ListenAndServe(":8000", nil))
}
