// A job that writes a file into its working directory.
package main

import (
	"fmt"
	"os"
)

func main() {
	dir, _ := os.Getwd()
	fmt.Println("starting in", dir)
	if err := os.WriteFile("result.txt", []byte("done\n"), 0o644); err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
}
