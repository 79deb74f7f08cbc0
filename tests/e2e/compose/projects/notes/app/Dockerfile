FROM python:3
WORKDIR /app
COPY notes.py .
USER nobody
EXPOSE 8000
CMD ["python", "notes.py", "serve"]
