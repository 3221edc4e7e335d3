package main

import (
	_ "embed"
	"net/http"

	"github.com/gorilla/mux"
)

//go:embed message
var message string

func main() {
	router := mux.NewRouter()
	router.HandleFunc("/", func(answer http.ResponseWriter, _ *http.Request) { answer.Write([]byte("go: " + message)) })
	panic(http.ListenAndServe(":8080", router))
}
