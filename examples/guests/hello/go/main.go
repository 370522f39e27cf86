// A web server with Go's standard library.
package main

import (
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"syscall"
)

// In a Coracle pod, the descriptor 100000 + PORT listens at that port.
const descriptor = 100000 + 8080

func main() {
	fmt.Println("starting")
	if err := syscall.SetNonblock(descriptor, true); err != nil {
		log.Fatal(err)
	}
	file := os.NewFile(descriptor, "listener")
	defer file.Close()
	listener, err := net.FileListener(file)
	if err != nil {
		log.Fatal(err)
	}
	http.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, "Hello from Go")
	})
	log.Fatal(http.Serve(listener, nil))
}
